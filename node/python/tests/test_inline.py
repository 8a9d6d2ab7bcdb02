"""Small chunks and results, which a warm process exchanges with the agent through its socket."""

import os
import signal
import subprocess
import sys
import threading
import time

import pytest

import hodei
from hodei.worker._inline_result import MAX_BYTES, InlineResult

MAX_TRIES = 50


@pytest.fixture
def inline(cluster):
    """Returns a function that repeats a call until its chunk is inline, and returns that call's future."""

    def if_inline(function):
        return "file" if os.path.exists(".hodei-tasks") else function()

    with cluster.executor(warm=True) as pool:

        def submit(function):
            for _ in range(MAX_TRIES):
                future = pool.submit(if_inline, function)
                if future.exception() or future.result() != "file":
                    return future
            pytest.fail("no chunk was inline")

        yield submit


def test_a_small_call_has_no_files(inline):
    assert inline(lambda: [os.path.exists(".hodei-call/result")]).result() == [False]


@pytest.mark.parametrize("size", [0, MAX_BYTES - 100, MAX_BYTES - 40, MAX_BYTES - 20, MAX_BYTES, 1 << 20])
def test_a_result_of_any_size_arrives(inline, size):
    assert inline(lambda: os.chdir("/") or b"x" * size).result() == b"x" * size


def test_an_exception_and_an_unpicklable_result_arrive(inline):
    assert isinstance(inline(lambda: 1 / 0).exception(), ZeroDivisionError)
    assert "cannot pickle the result" in str(inline(lambda: [b"x" * (1 << 17), threading.Lock()]).exception())


def test_a_crash_is_the_outcome_of_its_own_call(inline):
    assert inline(lambda: "earlier").result() == "earlier"
    error = inline(lambda: os.kill(os.getpid(), signal.SIGSEGV)).exception()
    assert isinstance(error, hodei.HodeiError) and "the call's process was killed by signal 11" in str(error)


def test_a_result_survives_a_process_that_does_not_answer(inline):
    def leave_thread():
        threading.Thread(target=lambda: time.sleep(0.2) or os._exit(1)).start()
        return "returned"

    assert inline(leave_thread).result() == "returned"


def test_a_result_survives_a_process_that_is_not_kept(inline):
    assert inline(lambda: subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) and "returned").result() == "returned"


def test_the_results_of_a_batch_are_on_disk(cluster):
    def look():
        return os.environ["HODEI_JOB_ID"], os.path.exists(".hodei-tasks"), os.path.exists(".hodei-call/result")

    with cluster.executor(batch=True, warm=True) as pool:
        for _ in range(MAX_TRIES):
            found = [future.result() for future in [pool.submit(look) for _ in range(5)]]
            batched = [call for call in found if found.count(call) > 1]
            inline_batches = [has_result for _, has_chunk, has_result in batched if not has_chunk]
            if inline_batches:
                break
    assert inline_batches and all(inline_batches)


def test_only_flushed_content_of_the_current_task_is_saved(tmp_path):
    path = tmp_path / "result"
    result = InlineResult(str(path))
    with result.open() as file:
        file.write(b"flushed")
        file.flush()
        file.write(b" and more")
    result.save()
    assert path.read_bytes() == b"flushed"

    path.unlink()
    with result.open() as file:
        file.write(b"answered")
        file.flush()
    result.discard()
    result.save()
    assert not path.exists()
