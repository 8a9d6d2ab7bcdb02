"""Run Python functions, jobs and pipelines on a Hodei cluster.

    cluster = hodei.connect()
    for score in cluster.map(fit, grid, name="sweep"):
        ...

`Cluster` is the entry to everything. `map` and the executor turn calls into arrays (`_batch`), whose tasks run `_runner`.
All requests go through `_connection`, which hides the loss of a node.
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
from ._executor import Executor
from ._jobs import Job, Pipeline
from ._results import Failure, Results

__version__ = "0.6.0"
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
