"""Runs the executor tests of this Python's own test package on `executor(interrupt=False)`. The suite `futures` starts it."""

import contextlib
import importlib
import pkgutil
import sys
import tempfile
import time
import unittest
from pathlib import Path

import test.test_concurrent_futures as package

import hodei
from hodei.calls._executor import Executor

# The classes that are written for any executor, or for process pools. The others test threads, or `Future` alone.
CLASSES = ["ExecutorShutdownTest", "WaitTests", "AsCompletedTests", "InitializerMixin", "FailingInitializerMixin"]
POOL_CLASSES = ["ProcessPoolExecutorTest", "ExecutorDeadlockTest"]
REASONS = {
    "it starts a script that imports the executor from concurrent.futures": [
        "test_interpreter_shutdown",
        "test_submit_after_interpreter_shutdown",
        "test_hang_gh83386",
    ],
    "it reads private attributes of ProcessPoolExecutor, or uses its manager": [
        "test_killed_child",
        "test_traceback",
        "test_saturation",
        "test_idle_process_reuse_one",
        "test_idle_process_reuse_multiple",
        "test_ressources_gced_in_workers",
        "test_python_finalization_error",
        "test_shutdown_deadlock_pickle",
        "test_gh105829_should_not_deadlock_if_wakeup_pipe_full",
    ],
    "max_tasks_per_child and the limit of Windows are no part of Executor": [
        "test_max_tasks_per_child",
        "test_max_tasks_per_child_defaults_to_spawn_context",
        "test_max_tasks_early_shutdown",
        "test_max_workers_too_large",
    ],
    "it expects a broken pool, and here a crash fails only its call": [
        "test_exit_at_task_unpickle",
        "test_error_at_task_unpickle",
        "test_crash_at_task_unpickle",
        "test_crash_during_func_exec_on_worker",
        "test_crash_during_result_pickle_on_worker",
        "test_error_during_result_unpickle_in_result_handler",
        "test_exit_during_result_unpickle_in_result_handler",
        "test_shutdown_deadlock",
        "test_crash_big_data",
    ],
    "it expects the worker's SystemExit or PicklingError, which the manual gives as RemoteError": [
        "test_exit_during_func_exec_on_worker",
        "test_exit_during_result_pickle_on_worker",
        "test_error_during_result_pickle_on_worker",
    ],
}

modules = [package] + [
    importlib.import_module(f"{package.__name__}.{found.name}") for found in pkgutil.iter_modules(getattr(package, "__path__", []))
]
names = {name: value for module in modules for name, value in vars(module).items()}

# The test of a failing initializer polls this private attribute of CPython's executors.
Executor._broken = property(lambda executor: executor._initializer_error)


class FileEvent:
    """Newer versions of the tests pass events to their calls."""

    def __init__(self, path):
        self.path = path

    def set(self):
        self.path.touch()

    def is_set(self):
        return self.path.exists()

    def wait(self, timeout=60):
        deadline = time.monotonic() + timeout
        while not self.is_set() and time.monotonic() < deadline:
            time.sleep(0.01)
        return self.is_set()


class OnHodei(names["ExecutorMixin"]):
    @staticmethod
    def executor_type(max_workers=None, mp_context=None, **options):
        return cluster.executor(max_workers, interrupt=False, warm=True, batch="--batch" in sys.argv, **options)

    def get_context(self):
        return None

    def create_event(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return FileEvent(Path(directory.name, "set"))


def adapted(name):
    members = {
        test: unittest.skip(reason)(lambda self: None) for reason, tests in REASONS.items() for test in tests if hasattr(names[name], test)
    }
    # The initializer's traceback is in the exception and in the job's log, not in this process's log.
    members["_assert_logged"] = lambda self, text: contextlib.nullcontext()
    return type(name, (names[name], OnHodei, names["BaseTestCase"]), members)


if __name__ == "__main__":
    with hodei.local(workers=OnHodei.worker_count) as cluster:
        suite = unittest.TestSuite(unittest.defaultTestLoader.loadTestsFromTestCase(adapted(name)) for name in CLASSES + POOL_CLASSES)
        sys.exit(not unittest.TextTestRunner(verbosity=2).run(suite).wasSuccessful())
