"""Maps on workers that are absent, end soon, or are unfit."""

from harness import Fleet, eventually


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
