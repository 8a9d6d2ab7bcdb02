"""The joblib back end. It submits each of joblib's batches as one call to an `Executor`.

A *loop* is one call of a `Parallel` object. By default, each loop gets new worker processes, because an old process may have loaded a file
that has changed since. There are two exceptions:

- With `warm=True`, later loops reuse the processes.
- With an initializer, the loops of one `with Parallel()` block share their processes, as in a process pool.
"""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, ClassVar, cast

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from ..api import _options
from ..api._connection import Connection
from ..api._options import CallOptions
from ..send._initializer import Initializer
from . import _runtime, _sizing
from ._executor import Executor

WARM_BATCH_SECONDS = 0.2, 2.0


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    # The range of seconds that joblib aims at for one batch. Batches are long, because a new process must start Python and import modules.
    MIN_IDEAL_BATCH_DURATION = 10.0
    MAX_IDEAL_BATCH_DURATION = 60.0
    default_n_jobs = -1
    supports_retrieve_callback = True
    supports_timeout = True
    # The initializer of the newest loop with `warm=True`. The class holds it, because each `parallel_config` creates a new back end.
    _initializer: ClassVar[Initializer | None] = None

    def __init__(self, connection: Connection, nesting_level: int | None = None, **options: Any) -> None:
        super().__init__(nesting_level=nesting_level)
        self._connection = connection
        self._options = cast("CallOptions", options)
        self._executor: Executor | None = None
        self._keeps_processes = False

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs

        # Never return 1, because joblib would then run the calls in this process.
        return max(_sizing.count_slots(self._connection, _options.job_file(self._options)) + 1 + (n_jobs or -1), 2)

    def configure(self, n_jobs: int | None = 1, parallel: object = None, **more: Any) -> int:
        self.parallel = parallel

        # `Parallel` passes its own `initializer` and `initargs` arguments to the back end.
        given = {name: more[name] for name in ("initializer", "initargs") if name in more}
        options = cast("CallOptions", {**self._options, **given})

        is_explicitly_warm = options.get("warm") is True
        self._keeps_processes = _runtime.is_warm(options)
        if options.get("warm") is None:
            options["warm"] = True
        _options.check(options, CallOptions)

        # Short batches pay off only if tasks reuse their processes. They do not if the job has secrets, or if the pool starts a new worker
        # for each task.
        is_cheap = _runtime.is_warm(options) and not options.get("secrets")
        if is_cheap and _sizing.tasks_per_worker(self._connection, _options.job_file(options)) != 1:
            self.MIN_IDEAL_BATCH_DURATION, self.MAX_IDEAL_BATCH_DURATION = WARM_BATCH_SECONDS

        limit = n_jobs if n_jobs and n_jobs > 0 else None
        initializer = self._lasting_initializer(options) if is_explicitly_warm else None
        self._executor = Executor(self._connection, limit, options, initializer=initializer)
        return self.effective_n_jobs(n_jobs)

    def start_call(self) -> None:
        """Begins a loop. In `with Parallel()`, several loops follow one `configure`."""
        if self._executor and not self._keeps_processes:
            self._executor._runtime.use_new_processes()

    @classmethod
    def _lasting_initializer(cls, options: CallOptions) -> Initializer | None:
        """Returns the initializer for a loop. If it equals the previous loop's, returns that object, so that warm processes are reused."""
        new = Initializer.of(options)
        old = cls._initializer
        if new and old and new.is_same(old):
            old.read_arguments_again()
            return old
        cls._initializer = new or old
        return new

    def submit(self, func: Callable[[], Any], callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        assert self._executor, "joblib configures a back end first"
        future = self._executor.submit(func)
        if callback:
            future.add_done_callback(callback)
        return future

    # joblib before 1.5 calls `submit` by this name.
    apply_async = submit

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._executor:
            self._executor._cancel_all()

    def terminate(self) -> None:
        self.reset_batch_stats()
        # The executor is not shut down, because another `Parallel` may still use it.
        if self._executor:
            self._executor._release_kept()
