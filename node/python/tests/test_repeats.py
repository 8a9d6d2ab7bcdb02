"""Scripts see the repeats of frequent schedules, unless they hide them."""

import json
import subprocess

from harness import PROGRAMS, Fleet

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


def on_terminal(fleet: Fleet, arguments: str) -> str:
    command = ["/usr/bin/script", "--quiet", "--return", "--command", f"{PROGRAMS}/hodei-node {arguments}", "/dev/null"]
    return subprocess.run(command, env=fleet.env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True).stdout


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

    assert on_terminal(fleet, f"events --since {start}").count("pipeline_ended") == 2
    assert on_terminal(fleet, f"events --since {start} --all").count("pipeline_ended") == 4
    owner = on_terminal(fleet, "slurm sacct -aXnP --name=poll -o user").split()[-1]
    assert on_terminal(fleet, "slurm sacct -aX --name=poll").count("poll") == 2
    assert on_terminal(fleet, f"slurm sacct -X --name=poll -u {owner}").count("poll") == 4
