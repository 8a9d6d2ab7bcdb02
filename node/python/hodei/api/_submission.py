"""Submits jobs and pipelines with their files, and cancels a submission that Ctrl-C has interrupted."""

import codecs
import uuid
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from .._errors import ApiError, Conflict, HodeiError, InvalidRequest, NotAllowed, NotFound
from . import _options
from ._bundles import Bundle
from ._connection import Connection, Json, Retry, log
from ._target import StrPath

# A node accepts a pipeline file of up to 1 MiB in UTF-8. This limit is higher, because the local file may be in UTF-16.
MAX_PIPELINE_FILE_BYTES = 4 << 20
# How many times a submission is retried because the cluster has deleted one of its uploads.
MAX_REUPLOADS = 10
# The seconds to spend on cancelling a job or pipeline after Ctrl-C or at exit.
CANCEL_TIMEOUT = 5.0


def read_pipeline_file(file: StrPath) -> str:
    with Path(file).expanduser().open("rb") as opened:
        content = opened.read(MAX_PIPELINE_FILE_BYTES + 1)
    if len(content) > MAX_PIPELINE_FILE_BYTES:
        raise InvalidRequest(f"{file}: expected a pipeline file of at most 1 MiB", code="invalid_argument", field="file")

    return content.decode("utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")


def log_warnings(info: Json) -> Json:
    """Logs the warnings in the response to a submission, and returns the response."""
    for warning in info.get("warnings", []):
        log.warning("hodei: %s", warning)
    return info


def submit(
    connection: Connection,
    path: str,
    body: Json,
    bundles: Sequence[Bundle],
    *,
    keep_running: bool,
    idempotency_key: str = "",
    timeout: float = 0.0,
) -> Json:
    """Submits a job or a pipeline with its files, and returns its description.

    If Ctrl-C interrupts the submission, the new job or pipeline is cancelled, unless `keep_running` is set.
    """
    timeout = timeout or connection.timeout
    request: Json = {"headers": {"Idempotency-Key": idempotency_key or uuid.uuid4().hex}}
    retry = Retry(connection, timeout, writes=True)
    reuploads = 0

    try:
        while True:
            # The last bundle is inlined in the request if it is small. The others are uploaded first.
            can_inline = bundles and path == "/jobs" and connection.carries_files
            inlined_files = bundles[-1].for_submission() if can_inline else {}
            uploads = bundles[:-1] if inlined_files else bundles
            file_fields = {"bundles": [bundle.upload(connection, timeout) for bundle in uploads], "files": inlined_files}
            request["json"] = body | {name: part for name, part in file_fields.items() if part}

            # Restart the timeout, so that the uploads do not count against it.
            retry.note_progress()
            try:
                return retry.json("POST", path, **request)
            except (NotFound, InvalidRequest, NotAllowed) as error:
                if _drop_refused_team(body.get("spec", body), error):
                    # The cluster has refused a team that was only inherited, so try again without that team.
                    continue
                if isinstance(error, NotAllowed):
                    raise

                # The cluster deletes an upload together with the last job that used it. The error then names the upload's digest.
                deleted_uploads = [bundle for bundle in uploads if bundle.digest in str(error)]
                rejects_inlined_files = inlined_files and error.field == "files"
                if rejects_inlined_files:
                    # The node is too old for inlined files, so upload them in the next attempt.
                    connection.carries_files = False
                elif deleted_uploads and reuploads < MAX_REUPLOADS:
                    reuploads += 1
                else:
                    raise

                for bundle in deleted_uploads:
                    bundle.upload(connection, timeout, again=True)
    except KeyboardInterrupt:
        if retry.may_be_done and not keep_running:
            # The job or pipeline may exist already. The request is idempotent, so repeating it returns the id to cancel.
            with suppress(HodeiError):
                info = Retry(connection, CANCEL_TIMEOUT, writes=True).json("POST", path, **request)
                try_to_cancel(connection, "job" if path.startswith("/jobs") else "pipeline", info["id"])
        raise


def _drop_refused_team(fields: Json, error: ApiError) -> bool:
    """If the error rejects an inherited team, removes that team from `fields`. Returns whether it removed one."""
    for name in ("team", "charged_team"):
        team = fields.get(name)
        is_about_it = error.field in (name, f"spec.{name}") or f"not a member of team {team}" in str(error)
        if isinstance(team, _options.Inherited) and is_about_it:
            del fields[name]
            return True
    return False


def try_to_cancel(connection: Connection, noun: str, id: str, timeout: float = CANCEL_TIMEOUT) -> None:
    """Cancels a job or a pipeline. If that fails, logs a command with which the user can cancel it."""
    try:
        Retry(connection, timeout, writes=True).json("POST", f"/{noun}s/{quote(id)}/cancel")
    except (Conflict, NotFound):
        pass
    except HodeiError as error:
        log.warning("hodei: cannot cancel; run `hodei-node %s cancel %s`: %s", noun, id.partition("_")[2], error)
