"""Run Python functions, jobs and pipelines on a Hodei cluster.

    cluster = hodei.connect()
    for score in cluster.map(fit, grid, name="sweep"):
        ...

Start with `Cluster`. Only the names in this module are public.

Each subpackage imports only the subpackages that are listed below it:

    calls     runs `map`, the executor and the joblib back end as job arrays
    strict    makes the checks of `strict=True`
    send      collects the pickles, files, modules and requirements that calls need
    api       makes requests to the HTTP API, and fails over between nodes
    worker    runs the calls on a worker
"""

from pkgutil import extend_path

from ._cluster import Cluster, connect, local, register_joblib
from ._errors import (
    ApiError,
    ConfigError,
    Conflict,
    HodeiError,
    InitializerFailed,
    InvalidRequest,
    JobFailed,
    NotAllowed,
    NotFound,
    OutcomeUnknown,
    RemoteError,
    TaskFailed,
    Unavailable,
    Untrusted,
    WorkerError,
)
from .api._jobs import Job, Pipeline
from .calls._executor import Executor
from .calls._results import Failure, Results

__version__ = "0.9.0"
# Code that is generated from the gRPC API lives in `hodei.v1`.
__path__ = extend_path(__path__, __name__)

__all__ = [
    "ApiError",
    "Cluster",
    "ConfigError",
    "Conflict",
    "Executor",
    "Failure",
    "HodeiError",
    "InitializerFailed",
    "InvalidRequest",
    "Job",
    "JobFailed",
    "NotAllowed",
    "NotFound",
    "OutcomeUnknown",
    "Pipeline",
    "RemoteError",
    "Results",
    "TaskFailed",
    "Unavailable",
    "Untrusted",
    "WorkerError",
    "connect",
    "local",
    "register_joblib",
]
