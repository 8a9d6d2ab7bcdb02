"""`stream_output`."""

import io
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout

import pytest
from harness import eventually

from hodei.api._logs import Event, LineBuffer, Part
from hodei.calls._output import show


def receive(task: LineBuffer, text: str, attempt: int = 1) -> None:
    part = Part("stdout", text.removesuffix("\n"), is_partial=not text.endswith("\n"))
    show(task, task.add(Event(f"{attempt}.0", [part])) + task.take_urgent())


def test_the_lines_of_tasks_stay_apart(capsys: pytest.CaptureFixture[str]) -> None:
    first = LineBuffer()
    second = LineBuffer()
    receive(first, "trial 0: ")
    receive(second, "trial 1: ")
    receive(first, "score 0\n")
    assert capsys.readouterr().out == "trial 0: score 0\n"

    receive(first, "\r10%")
    receive(first, "\r20%")
    assert capsys.readouterr().out == "\r10%\r20%"

    show(second, second.finish())
    receive(first, "\r30%")
    show(first, first.finish())
    assert capsys.readouterr().out == "\ntrial 1: \n\r30%\n"


def test_the_lines_of_attempts_stay_apart(capsys: pytest.CaptureFixture[str]) -> None:
    task = LineBuffer()
    receive(task, "epoch 7: ")
    receive(task, "loading\n", attempt=2)
    assert capsys.readouterr().out == "epoch 7: \nloading\n"


@pytest.mark.parametrize("way", ["map", "executor"])
@pytest.mark.parametrize("warm", [False, True])
def test_lines_are_shown_once_while_the_call_runs_and_before_its_result(cluster, gate, way, warm, caplog):
    def talk(item):
        print("before")
        gate.hold(item)
        print("after", end="")

    def run():
        if way == "map":
            cluster.map(talk, "a", stream_output=True, warm=warm)[0]
        else:
            cluster.executor(stream_output=True, warm=warm).submit(talk, "a").result()
        return shown.getvalue()

    # A notebook replaces the stream, too.
    with redirect_stdout(io.StringIO()) as shown, ThreadPoolExecutor() as threads:
        try:
            at_result = threads.submit(run)
            eventually(lambda: shown.getvalue() == "before\n")
        finally:
            gate.open()
        assert at_result.result().rstrip() == "before\nafter" and not caplog.messages


def test_streams_retries_and_attach(cluster, capsys):
    def talk(number):
        print("out", number)
        print("err", number, file=sys.stderr)
        return 1 / number

    results = cluster.map(talk, [1, 0], name="talking", stream_output=True, progress=True).wait()
    shown = capsys.readouterr()
    assert sorted(shown.out.splitlines()) == ["out 0", "out 1"] and "err 1\n" in shown.err
    assert list(results.retry(print)) == list(results) == [1, None] and capsys.readouterr().out == "0\n"
    assert list(cluster.attach("talking")) and capsys.readouterr().out == ""
    assert list(cluster.attach("talking", stream_output=True)) and capsys.readouterr().out == "out 1\n0\n"


def test_a_closed_stream_and_a_cancelled_task_fail_nothing(cluster, caplog):
    cancelled = cluster.map(print, "ab", pool="absent", stream_output=True)
    cancelled.cancel()
    assert len(cancelled.failures()) == 2 and not caplog.messages
    with redirect_stdout(io.StringIO()) as shown:
        shown.close()
        assert list(cluster.map(print, "a", stream_output=True)) == [None]
    assert "cannot show the output" in caplog.text
