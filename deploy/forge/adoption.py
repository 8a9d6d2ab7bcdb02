"""Finds the heads that were built before the record existed, for example by the bridge of 0.7.0, which kept none."""

from events import PUSH, Build
from forge import Forge
from results import Results
from runs import Run
from statuses import WITHDRAWN_PREFIX, recorded_results, short_name


def was_built(build: Build, runs: list[Run], results: Results, forge: Forge) -> bool:
    """Asks the branch's runs first, and then the commit's statuses, which outlive the runs."""
    of_branch = [run for run in runs if (run.build.event, run.build.ref) == (PUSH, build.ref)]
    newest = next((run for run in reversed(of_branch) if not run.is_retry), None)
    if newest and newest.build.commit == build.commit:
        is_withdrawn = newest.status == "CANCELLED" and results.of(newest).detail.startswith(WITHDRAWN_PREFIX)
        return not (is_withdrawn or newest.rejection)

    recorded = recorded_results(forge.history(PUSH, build.commit)).get(short_name(build.branch))
    if recorded is None or recorded.is_unbuilt or recorded.outcome == "rejected":
        return False
    if newest is None:
        return True

    # The branch has returned to this commit, unless the status is of a newer run that was removed. Ids sort by time.
    recorded_id = recorded.url.rpartition("/")[2]
    return recorded_id > newest.id and all(run.id != recorded_id for run in of_branch)
