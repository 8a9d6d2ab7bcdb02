"""Scripts see the repeats of frequent schedules, unless they hide them."""

import json

from harness import Fleet

import hodei
from hodei.api._connection import Retry

MINUTE_MS = 60_000


def run_polls(cluster: hodei.Cluster, exit_codes: list[int]) -> None:
    """Runs a schedule once for each exit code, at due times that are a minute apart."""
    for minute, code in enumerate(exit_codes, start=1):
        schedule = {"cron": "@yearly", "file": f"name = 'poll'\njobs.poll.run = 'exit {code}'"}
        Retry(cluster._connection).json("PUT", "/schedules/poll", json=schedule)
        run = Retry(cluster._connection).json("POST", "/schedules/poll/run", params={"at_ms": minute * MINUTE_MS})
        cluster.pipeline(run["id"]).wait()


def test_repeats_are_hidden_on_request_and_failures_stay(cluster: hodei.Cluster, fleet: Fleet) -> None:
    start = fleet.cli("events").split()[-1]
    run_polls(cluster, [0, 0, 0, 1])
    fleet.cli("schedule", "remove", "poll")

    polls = list(cluster.jobs("poll"))
    assert len(polls) == 4
    assert [job.status for job in cluster.jobs("poll", hide_repeats=True)] == ["FAILED", "COMPLETED"]
    for noun in ("job", "pipeline"):
        assert len(fleet.cli(noun, "list", "--name=poll").split()) == 4
        assert len(fleet.cli(noun, "list", "--name=poll", "--hide-repeats").split()) == 2

    def end_states(*flags: str) -> list[str]:
        lines = fleet.cli("events", "--since", start, "--kind=job_ended", *flags, output="json").splitlines()
        return [json.loads(line)["state"] for line in lines]

    assert end_states() == ["Succeeded", "Succeeded", "Succeeded", "Failed"]
    assert end_states("--hide-repeats") == ["Succeeded", "Failed"]
    assert end_states("--hide-repeats", "--job", polls[2].id.removeprefix("job_")) == ["Succeeded"]
