"""`Cluster`, the entry point of the package, and the functions that create one."""

import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from ._errors import ConfigError
from ._local import DevCluster
from .api import _options, _search, _submission, _target
from .api._connection import Connection
from .api._jobs import Job, Pipeline
from .api._options import CallOptions, JobOptions, Notify, Sendable
from .api._target import StrPath
from .calls import _results
from .calls._executor import Executor
from .calls._results import Results
from .send import _selection

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

# The seconds for which requests to a local cluster are retried. This is short, because nothing restarts a local cluster that has failed.
LOCAL_TIMEOUT = 30.0

# The open clusters, oldest first.
_clusters: "weakref.WeakKeyDictionary[Cluster, None]" = weakref.WeakKeyDictionary()


class Cluster:
    """A connection to a cluster, from `connect` or `local`. Threads may share it."""

    def __init__(self, connection: Connection, dashboard: str | None = None) -> None:
        self._connection = connection
        # The URL of a local cluster's dashboard.
        self.dashboard = dashboard
        _clusters[self] = None

    def __repr__(self) -> str:
        return f"<Cluster {','.join(self._connection.target.servers)}>"

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancels unnamed maps and the calls of executors. If the cluster is local, also stops it."""
        _clusters.pop(self, None)
        self._connection.close()

    def map(
        self,
        function: Callable[..., T],
        items: Iterable[Any],
        /,
        *more: Iterable[Any],
        chunksize: int | None = None,
        max_parallel: int | None = None,
        progress: bool | None = None,
        **options: "Unpack[CallOptions]",
    ) -> Results[T]:
        """Starts a call of `function` for each item, and returns without waiting. As in the built-in `map`, more iterables add arguments.

        A map with a `name` outlives this process, and `attach` finds it again. A map without a name is cancelled by Ctrl-C and by `close`.
        """
        _options.check(options, CallOptions)
        listed = list(zip(items, *more, strict=False) if more else items)
        return _results.start(self._connection, function, listed, bool(more), chunksize, max_parallel, progress, options)

    def attach(self, name: str, *, trust: bool = False, progress: bool | None = None, stream_output: bool = False) -> Results[Any]:
        """Returns the results of your newest map with this name, or of the map with this id.

        Unpickling results can run any code that their owner chose, so another user's results need `trust=True`.
        """
        return _results.attach(self._connection, name, trust, progress, stream_output)

    def executor(
        self, max_workers: int | None = None, *, interrupt: bool | None = None, batch: bool = False, **options: "Unpack[CallOptions]"
    ) -> Executor:
        """Returns a `concurrent.futures.Executor` that runs at most `max_workers` calls at once.

        If `interrupt` is set, `Future.cancel` also stops a running call. Otherwise, futures behave as in the standard library.

        If `batch` is set, short calls share a task. The defaults then change to `interrupt=False` and `warm=True`.
        """
        if not isinstance(batch, bool):
            raise TypeError("batch: expected True or False")
        if batch and interrupt:
            raise ValueError("interrupt: a call of a batch cannot be stopped without its neighbours; leave out interrupt= or batch=")

        if batch and options.get("warm") is None:
            options["warm"] = True
        return Executor(self._connection, max_workers, options, interrupt=not batch if interrupt is None else interrupt, batch=batch)

    def run(
        self,
        command: str | Sequence[StrPath],
        *,
        outputs: str | Sequence[str] = (),
        exclude_outputs: str | Sequence[str] = (),
        checkpoint: StrPath | Sequence[StrPath] | None = None,
        checkpoint_every: float | timedelta | str | None = None,
        machines: int | None = None,
        notify: Notify = None,
        **options: "Unpack[JobOptions]",
    ) -> Job:
        """Submits a job. `command` is either a list of a program and its arguments, or a string with a Bash script.

        `machines` is the number of machines on which the job runs at the same time. `checkpoint` names one or more directories of the job.
        The cluster saves them, and restores them for the next attempt.
        """
        _options.check(options, JobOptions)
        spec = _options.merged(_options.job_file(options), {"machines": machines, "notify": _options.notify_on(notify)})
        if isinstance(checkpoint, (str, os.PathLike)):
            spec["checkpoint"] = os.fspath(checkpoint)
        elif checkpoint is not None:
            spec["checkpoint"] = [os.fspath(directory) for directory in checkpoint]
        if checkpoint_every is not None:
            spec["checkpoint_every"] = _options.duration(checkpoint_every)

        _options.extend(spec, "outputs", _options.as_list(outputs))
        if exclude_outputs:
            _options.extend(spec, "exclude_outputs", _options.as_list(exclude_outputs))

        if isinstance(command, str):
            spec["command"] = {"script": {"content": command}}
        else:
            words = [os.fspath(word) for word in command]
            spec["command"] = {"shell": {"cmd": words[0] if words else "", "args": words[1:]}}

        bundles = _selection.bundles(_options.as_list(options.get("send")))

        # Ctrl-C cancels a job without a name. A named job keeps running.
        keep_running = bool(spec.get("name"))

        # The idempotency key is sent as a header, not as part of the job file.
        idempotency_key = spec.pop("idempotency_key", "")
        info = _submission.submit(
            self._connection, "/jobs", {"spec": spec}, bundles, keep_running=keep_running, idempotency_key=idempotency_key
        )
        return Job(self._connection, info, cancel_on_interrupt=not keep_running)

    def job(self, name: str) -> Job:
        """Returns the job with this id, or your newest job with this name.

        If you have no job with this name but another user has, returns that job and logs a warning.
        """
        return Job(self._connection, _search.find(self._connection, "job", name))

    def jobs(
        self,
        name: str | None = None,
        *,
        since: datetime | timedelta | str | None = None,
        worker: str | None = None,
        hide_repeats: bool = False,
    ) -> Iterator[Job]:
        """Lists the jobs of all users, newest first.

        `name` is a glob. `since` is the earliest submission time, or a duration before now. `worker` is an id or a host name, and selects
        the jobs whose newest attempt is there, and the arrays with such a task. `hide_repeats` omits the repeated runs of frequent
        schedules.
        """
        return _search.search(self._connection, name, since, worker=worker, hide_repeats=hide_repeats)

    def run_pipeline(
        self,
        file: StrPath,
        *,
        params: Mapping[str, object] | None = None,
        send: Sendable | Sequence[Sendable] | None = None,
        team: str | None = None,
        labels: Mapping[str, str] | None = None,
        replace: str | None = None,
        notify: Notify = None,
    ) -> Pipeline:
        """Starts the pipeline that `file` defines.

        `replace` names a group. The new pipeline cancels the group's earlier pipelines, and waits until they have ended.
        """
        definition = _submission.read_pipeline_file(file)

        # A parameter that is None is left out. The others are sent as strings, with booleans as `true` and `false`.
        given_params = {name: value for name, value in (params or {}).items() if value is not None}
        param_texts = {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in given_params.items()}
        bundles = _selection.bundles(_options.as_list(send))

        options = {
            "team": _options.team_of(team),
            "charged_team": _options.charged_team(),
            "labels": dict(labels or {}),
            "replace": replace,
            "notify": _options.notify_on(notify),
        }
        body = {"file": definition, "params": param_texts, **{name: value for name, value in options.items() if value}}

        info = _submission.submit(self._connection, "/pipelines/run", body, bundles, keep_running=False)
        return Pipeline(self._connection, _submission.log_warnings(info), _selection.bundles, cancel_on_interrupt=True)

    def pipeline(self, name: str) -> Pipeline:
        """Returns the pipeline with this id or name. Names are resolved as in `job`."""
        return Pipeline(self._connection, _search.find(self._connection, "pipeline", name), _selection.bundles)

    def usage(self, since: str | None = None, until: str | None = None, *, by: str = "user", daily: bool = False) -> list[dict[str, Any]]:
        """Core, GPU and memory hours by `user`, `team`, `queue` or `pool`, as `hodei-node usage` shows them."""
        answer = self._connection.get("/usage", since=str(since or ""), until=str(until or ""), by=by, daily="true" if daily else "false")
        if answer["counted_since"]:
            self._connection.warn("usage", f"usage is counted since {answer['counted_since']}; earlier usage is unknown")
        return list(answer["items"])

    def limits(self) -> list[dict[str, Any]]:
        """The limits with their bounds, timeouts and current use, as `hodei-node limit list` shows them."""
        return list(self._connection.items("/limits"))

    def put_limit(self, name: str, **settings: float | timedelta | str | None) -> dict[str, Any]:
        """Changes a limit, and returns it. `None` or `"any"` removes a bound, a default or a maximum.

        The settings are `running`, `weight`, `gpus`, `cpu`, `memory`, `borrow`, `default_timeout`, `max_timeout`, `max_priority` and
        `max_grace_period`.
        """
        fields = {"cpu": "cpu_cores", "memory": "memory_mb"}
        body = {fields.get(key, key): None if value == "any" else value for key, value in settings.items()}
        for key in body.keys() & {"default_timeout", "max_timeout", "max_grace_period"}:
            body[key] = _options.duration(body[key])
        return self._connection.update("PUT", f"/limits/{quote(name, safe='')}", body)

    def users(self) -> list[dict[str, Any]]:
        """The users with their email addresses, as `hodei-node user list` shows them. For administrators."""
        return list(self._connection.items("/users"))

    def set_email(self, user: str, email: str | None) -> None:
        """Sets the address for the notifications of the user with this name or id. `None` removes it. For administrators."""
        self._connection.update("PUT", f"/users/{quote(user, safe='')}/email", {"email": email})


def connect(
    url: str | Sequence[str] | None = None,
    *,
    key: str | None = None,
    ca: StrPath | None = None,
    identity: StrPath | None = None,
    proxy: str | None = None,
    timeout: float = 60.0,
    outage: float = 900.0,
) -> Cluster:
    """Connects to a cluster.

    `url` is one or more node addresses or URLs of the HTTP API. It defaults to the cluster that the command line uses. `key` is an API key.
    `identity` is a directory with a client certificate. `proxy` is the URL of an HTTP proxy.

    A request is retried for `timeout` seconds. Waiting for results fails only if no node answers for `outage` seconds.
    """
    return Cluster(_open_connection(_target.resolve(url, key, ca, identity, proxy), timeout, outage))


def local(workers: int | None = None, *, nodes: int = 1) -> Cluster:
    """Starts a cluster on this machine. `close` stops and deletes it.

    `workers` is the number of jobs that run at once. The default is one job per core.
    """
    dev = DevCluster(_options.positive("workers", workers), nodes)
    try:
        target = _target.resolve(dev.access["servers"], None, None, dev.access["identity"])
        connection = _open_connection(target, LOCAL_TIMEOUT, LOCAL_TIMEOUT)
    except BaseException:
        dev.stop()
        raise

    connection.defer(dev.stop)
    return Cluster(connection, dev.access["dashboard"])


def _open_connection(target: _target.Target, timeout: float, outage: float) -> Connection:
    """Opens a connection. Its first request checks the credentials and discovers the other nodes."""
    connection = Connection(target, timeout, outage)
    try:
        connection.get("/pools")
        if not connection.caller:
            raise ConfigError(f"{connection.servers[0]} is not a node of Hodei 0.4.0 or newer")
    except BaseException:
        connection.close()
        raise
    return connection


def register_joblib(cluster: Cluster | None = None, **options: "Unpack[CallOptions]") -> None:
    """Registers the back end for `joblib.parallel_config(backend="hodei")`.

    `cluster` and the options can also be passed to `parallel_config`. If no cluster is given, the back end uses the newest open cluster. If
    none is open, it calls `connect()`.
    """
    import joblib

    from .calls._joblib import Backend

    _options.check(options, CallOptions)
    if not hasattr(joblib, "parallel_config"):
        raise ConfigError(f"the back end needs joblib 1.3 or newer, not {joblib.__version__}")

    def backend(cluster: Cluster | None = cluster, **more: Any) -> Backend:
        chosen = cluster or next(reversed(list(_clusters)), None) or connect()
        return Backend(chosen._connection, **{**options, **more})

    joblib.register_parallel_backend("hodei", backend)
