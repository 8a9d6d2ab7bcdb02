"""Maps on workers that are absent, end soon, or are unfit."""

from types import SimpleNamespace

import pytest
from gate import Gate
from harness import Fleet, eventually

import hodei
from hodei.calls import _batch, _sizing


def test_tasks_are_short_unless_the_workers_last_and_an_unfit_worker_declines(tmp_path, gate):
    with Fleet(tmp_path, nodes=1, agents=0, slots=1) as fleet:
        fleet.start()
        with fleet.connect() as cluster:

            def count_tasks():
                return cluster.map(abs, range(1024), pool="absent").job.info["array"]["tasks"]

            assert count_tasks() == 128
            fleet.add_agent(env={"PATH": str(tmp_path / "no-python")})
            assert count_tasks() == 8
            fleet.add_agent("--ends-in=4h")
            eventually(lambda: count_tasks() == 256)

            results = cluster.map(gate.hold, range(4))
            eventually(gate.calls)
            gate.open()
            assert list(results) == list(range(4))


@pytest.mark.parametrize(
    ("pool", "spec", "tasks"),
    [
        ({"jobs_per_worker": 1}, {}, 16),
        ({"jobs_per_worker": 4}, {}, 64),
        ({"jobs_per_worker": 0}, {}, 256),
        ({"jobs_per_worker": 1, "on_request": True}, {}, 128),
        ({"jobs_per_worker": 1, "on_request": True}, {"pool": "containers"}, 16),
    ],
)
def test_chunks_are_large_if_tasks_cost_workers(pool, spec, tasks):
    answers = {"/queue": {"capacity": None}, "/pools": {"items": [{"name": "containers", "max": 2, "slots": 1, **pool}]}}
    assert _sizing.default_chunksize(SimpleNamespace(get=answers.get), 1024, {"warm": "key", **spec}) == 1024 // tasks


def test_a_caller_is_told_why_no_call_starts(
    cluster: hodei.Cluster, fleet: Fleet, gate: Gate, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def warnings_of(results: hodei.Results[int]) -> str:
        results._rounds[0].batch._next_explanation = 0
        with pytest.raises(TimeoutError):
            results.wait(0.1)
        return caplog.text

    monkeypatch.setattr(_batch, "START_WARNING_DELAY", 0)
    outer = cluster.map(gate.hold, range(fleet.slots + 1))
    eventually(lambda: len(gate.calls()) == fleet.slots)
    assert not warnings_of(outer)

    monkeypatch.setenv("HODEI_JOB_ID", outer.job.id)
    inner = cluster.map(abs, [1])
    warning = eventually(lambda: warnings_of(inner))
    assert "no call has started" in warning and "keeps its own slot" in warning
