"""What the polls have handled and reported for one repository.

The record lies in a hidden template, because retention removes pipelines but never a template. It is compressed JSON, so that about
20,000 refs fit into one request. To read it:

    hodei-node template list --all
    hodei-node template get NAME -o quiet | jq -r '."x-record"' | base64 -d | gunzip
"""

import base64
import gzip
import hashlib
import json
import zlib
from dataclasses import asdict, dataclass, field

from cluster import Cluster
from errors import PollError
from pulls import Pull, PullList
from settings import Settings
from statuses import Result
from transport import Json

# A request has at most 1 MiB.
MAX_ENCODED_BYTES = 1000 << 10


@dataclass
class Head:
    """The state of a branch, a tag or a pull request."""

    # The last commit that was handled, with or without a run.
    commit: str = ""
    # The commit that waits for the ref's live run.
    queued: str = ""
    # When the ref's last run was submitted.
    submitted_at: int = 0
    # The commit of the ref's newest run, if that run has succeeded.
    succeeded: str = ""
    # The submission of `commit` if only the cluster's state has caused its rejection, and the reason.
    blocked_submission: Json | None = None
    blocked_reason: str = ""


@dataclass
class Report:
    """The results of one commit and event, by ref. The record keeps them until they are final and posted."""

    results: dict[str, Result] = field(default_factory=dict)
    is_posted: bool = False


@dataclass
class Record:
    heads: dict[str, Head] = field(default_factory=dict)
    # The branches that may have been built before the record existed. None until they are listed.
    unadopted: list[str] | None = None
    # The patterns by which the last poll selected tags.
    tag_patterns: list[str] = field(default_factory=list)
    pulls: PullList = field(default_factory=PullList)
    # `heads` reflects all runs that were created until then. Like `Head.submitted_at`, this is a time of `Run`.
    submitted_until: int = 0
    # `reports` reflects all runs that were updated until then.
    reported_until: int = 0
    # The keys are "EVENT COMMIT".
    reports: dict[str, Report] = field(default_factory=dict)
    # The end of the forge's rate limit, in seconds since 1970.
    api_resumes_at: int = 0


class RecordStore:
    def __init__(self, cluster: Cluster, settings: Settings, repo: str) -> None:
        self.cluster = cluster
        self.repo = repo
        self.name = template_name(settings.schedule, repo)

        template = cluster.template(self.name)
        self.is_new = template is None
        self.record = Record() if template is None else self.parse(template)
        self.saved = asdict(self.record)

    def parse(self, template: Json) -> Record:
        advice = f"to start a new record, run `hodei-node template remove {self.name}`"
        if template["by"] != self.cluster.caller:
            raise PollError(f"the bridge's record was written by {template['by_name'] or template['by']}; {advice}")

        try:
            return decode(json.loads(template["file"])["x-record"])
        except (ValueError, KeyError, TypeError, OSError, EOFError, zlib.error) as error:
            raise PollError(f"cannot read the bridge's record; {advice}") from error

    def save(self) -> None:
        """Writes the record if it has changed."""
        if asdict(self.record) == self.saved:
            return

        file = {
            "name": "forge-record",
            "description": f"The forge bridge's record of {self.repo}",
            "x-record": encode_within_limit(self.record),
            "jobs": {"none": {"run": "true"}},
        }
        self.cluster.put_template(self.name, json.dumps(file), is_new=self.is_new)
        self.saved = asdict(self.record)
        self.is_new = False


def template_name(schedule: str, repo: str) -> str:
    """The dot hides the template from lists. A name has at most 63 characters."""
    return f".forge.{schedule[:40]}.{hashlib.sha256(f'{schedule}:{repo}'.encode()).hexdigest()[:12]}"


def encode_within_limit(record: Record) -> str:
    if len(encoded := encode(record)) <= MAX_ENCODED_BYTES:
        return encoded

    # Large pipeline files must not stop the bridge. Users can still retry these commits.
    for head in record.heads.values():
        head.blocked_submission = None
    if len(encoded := encode(record)) <= MAX_ENCODED_BYTES:
        return encoded
    raise PollError(f"cannot record {len(record.heads)} refs; select fewer with `branches` and `tags`")


def encode(record: Record) -> str:
    return base64.b64encode(gzip.compress(json.dumps(asdict(record)).encode(), mtime=0)).decode()


def decode(encoded: str) -> Record:
    fields = json.loads(gzip.decompress(base64.b64decode(encoded)))
    fields["heads"] = {ref: Head(**head) for ref, head in fields["heads"].items()}
    fields["pulls"] = PullList(**fields["pulls"] | {"items": [Pull(**pull) for pull in fields["pulls"]["items"]]})
    fields["reports"] = {
        key: Report({ref: Result(**result) for ref, result in report["results"].items()}, report["is_posted"])
        for key, report in fields["reports"].items()
    }
    return Record(**fields)
