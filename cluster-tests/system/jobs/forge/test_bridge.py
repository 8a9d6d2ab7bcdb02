"""The rules of deploy/forge that need neither a cluster nor a forge. The suite `python` runs these tests."""

import random
from dataclasses import replace
from datetime import datetime, timezone
from email.message import Message
from unittest.mock import Mock, create_autospec, patch

import pytest

from bridge import RepositoryPoll
from cluster import Cluster, Run
from errors import ConflictError, PollError, RejectedError, UnknownCommitError
from forge import Forge, api_url
from remote import Remote
from settings import read_settings
from statuses import STATES, Result, Status, missing_statuses, recorded_results, short_name
from transport import Response

ENV = {
    "HODEI_SCHEDULE": "builds",
    "FORGE_SERVERS": "127.0.0.1:1, [::1]:1",
    "FORGE_KIND": "gitea",
    "FORGE_URL": "http://127.0.0.1:1/git/",
    "FORGE_REPOS": "team/app",
    "FORGE_BRANCHES": "*,!wip/*,wip/ready",
    "FORGE_OVERLAP": "replace",
    "FORGE_TOKEN": "token\n",
    "FORGE_KEY": "key\n",
}
SETTINGS = read_settings(ENV)
MONDAY = datetime(2026, 1, 5, tzinfo=timezone.utc)
TUESDAY = datetime(2026, 1, 6, tzinfo=timezone.utc)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("servers", "n1"),
        ("url", "https://ana:word@git.example"),
        ("repos", "app"),
        ("repos", "a/b.git"),
        ("branches", "!main"),
        ("key", ""),
    ],
)
def test_a_bad_parameter_is_named(name: str, value: str) -> None:
    with pytest.raises(PollError, match=f"^{name}: expected"):
        read_settings({**ENV, f"FORGE_{name.upper()}": value})


def test_the_last_matching_pattern_decides() -> None:
    assert [SETTINGS.selects(branch) for branch in ("fix/a", "wip/a/b", "wip/ready")] == [True, False, True]


def test_public_github_has_its_api_on_another_host() -> None:
    assert api_url("github", "https://github.com") == "https://api.github.com"


@pytest.mark.parametrize("seed", range(20))
def test_statuses_show_the_worst_result_despite_interrupted_polls(seed: int) -> None:
    chance = random.Random(seed)
    history: list[Status] = []
    results: dict[str, Result] = {}
    for step in range(50):
        branch = chance.choice(["main", "🚀", "🐞", "x" * 200 + "1", "x" * 200 + "2"])
        results[branch] = Result(chance.choice(list(STATES)), "a: \n🚀 " * chance.randrange(40), f"run {step}")
        states = {STATES[result.outcome] for result in results.values()}
        worst = next(state for state in ("failure", "error", "pending", "success") if state in states)

        missing = missing_statuses(history, results)
        assert all(status.state == worst and len(status.description) <= 140 for status in missing)
        if chance.random() < 0.5:
            history += missing[: chance.randrange(len(missing))]
            continue

        history += missing
        live = {branch: result for branch, result in results.items() if STATES[result.outcome] == "pending"}
        assert history[-1].state == worst
        assert missing_statuses(history, results) == []
        assert missing_statuses(history, live) == [], "the removal of ended runs changes nothing"
        assert sorted(recorded_results(history)) == sorted(map(short_name, results))


def test_a_removed_run_does_not_stay_pending() -> None:
    assert [status.state for status in missing_statuses([Status("pending", "main: running", "")], {})] == ["error"]


def run_of(commit: str, status: str, updated_at: datetime) -> Run:
    return Run(commit, "main", commit, status, updated_at, is_live=False, is_retry=False, is_changed=False)


def poll_on_tuesday(runs: list[Run], status: Status | None = None, on_submit: object = None) -> tuple[Mock, Mock]:
    """Polls a repository whose head is the commit `head`, and which has lost the commit `gone`. Returns the cluster and the forge."""
    cluster = create_autospec(Cluster)
    cluster.runs.return_value = runs
    cluster.submit.side_effect = on_submit
    cluster.result.return_value = Result("succeeded", "", "")

    def history(commit: str) -> list[Status]:
        if commit == "gone":
            raise UnknownCommitError
        return [status] if status and commit == "head" else []

    forge = create_autospec(Forge)
    forge.history.side_effect = history
    remote = create_autospec(Remote)
    remote.heads.return_value = {"main": "head"}
    remote.clone.side_effect = lambda _, directory: (directory / ".hodei.yaml").touch()

    poll = RepositoryPoll(SETTINGS, cluster, "team/app")
    poll.forge = forge
    poll.remote = remote
    poll.run(TUESDAY)
    assert not poll.has_failed
    return cluster, forge


def test_an_interrupted_submission_is_repeated_only_for_the_head() -> None:
    cluster, _ = poll_on_tuesday([run_of("old", "CREATED", MONDAY), run_of("head", "CREATED", MONDAY)])
    assert [call.args[0].commit for call in cluster.cancel.call_args_list] == ["old"]
    assert [(call.args[2], call.args[4]) for call in cluster.submit.call_args_list] == [("head", "head")]


def test_the_submission_of_a_concurrent_poll_is_left_alone() -> None:
    cluster, _ = poll_on_tuesday([run_of("head", "CREATED", datetime.now(timezone.utc))])
    cluster.submit.assert_not_called()
    cluster.cancel.assert_not_called()


def test_only_heads_and_recent_runs_are_reported() -> None:
    times = {"old": MONDAY, "recent": TUESDAY, "gone": TUESDAY, "head": MONDAY}
    _, forge = poll_on_tuesday([run_of(commit, "COMPLETED", at) for commit, at in times.items()])
    assert [call.args[0] for call in forge.post.call_args_list] == ["head", "recent"]


GOOD = replace(run_of("head", "COMPLETED", MONDAY), id="pipe_1")
WITHDRAWN = replace(run_of("bad", "ACTIVE", MONDAY), id="pipe_2", is_live=True)


@pytest.mark.parametrize(
    ("runs", "recorded_id", "is_built"),
    [
        pytest.param([GOOD, WITHDRAWN], "pipe_1", True, id="pushed back"),
        pytest.param([WITHDRAWN], "pipe_1", True, id="pushed back to a removed run"),
        pytest.param([GOOD, WITHDRAWN, replace(GOOD, id="pipe_3", is_retry=True)], "pipe_3", True, id="pushed back and retried"),
        pytest.param([GOOD, WITHDRAWN, replace(GOOD, id="pipe_3")], "pipe_1", False, id="already rebuilt"),
        pytest.param([WITHDRAWN], "pipe_3", False, id="newest run removed"),
        pytest.param([GOOD, replace(WITHDRAWN, is_retry=True)], "pipe_1", False, id="old commit retried"),
    ],
)
def test_a_head_is_built_if_the_newest_run_is_of_another_commit(runs: list[Run], recorded_id: str, is_built: bool) -> None:
    cluster, _ = poll_on_tuesday(runs, Status("success", "main: succeeded", f"/#/pipelines/{recorded_id}"))
    assert [call.args[4] for call in cluster.submit.call_args_list] == ([WITHDRAWN.id] if is_built else [])


def test_a_rejected_rebuild_is_not_green() -> None:
    _, forge = poll_on_tuesday([GOOD, WITHDRAWN], on_submit=RejectedError("no"))
    assert forge.post.call_args_list[0].args[1].description == "main: rejected: no"


@pytest.mark.parametrize(("field", "tries"), [("jobs.test.secrets[0].name", 1), ("jobs.test.timeout", 0)])
def test_a_rejection_for_a_secret_is_tried_again_silently(field: str, tries: int, capsys: pytest.CaptureFixture[str]) -> None:
    status = Status("error", f"main: rejected: {field}", f"{SETTINGS.dashboard}/#/schedules/builds")
    cluster, _ = poll_on_tuesday([], status, RejectedError(field))
    assert cluster.submit.call_count == tries
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("concurrent", [[], [GOOD]])
def test_a_conflict_with_a_concurrent_poll_is_no_rejection(concurrent: list[Run], capsys: pytest.CaptureFixture[str]) -> None:
    runs: list[Run] = []

    def conflict(*_: object) -> None:
        runs.extend(concurrent)
        raise ConflictError

    poll_on_tuesday(runs, on_submit=conflict)
    assert ("rejected" in capsys.readouterr().out) == (not concurrent)


@pytest.mark.parametrize(("reason", "state"), [("replaced by pipeline 2", "success"), ("it hangs", "error")])
def test_a_replaced_run_yields_to_another_branch(reason: str, state: str) -> None:
    history = missing_statuses([], {"fix": Result("cancelled", reason, "1")})
    history += missing_statuses(history, {"main": Result("succeeded", "", "3")})
    assert (history[0].state, history[-1].state) == ("error", state)
    assert missing_statuses(history, {}) == []


@pytest.mark.parametrize(
    ("status", "fits_nothing", "is_old", "reason"),
    [
        ("PENDING", True, False, "test: there is no pool big"),
        ("PENDING", False, True, "test: limit reached"),
        ("PENDING", False, False, ""),
        ("RUNNING", False, True, ""),
    ],
)
def test_a_blocked_run_says_why_it_waits(status: str, fits_nothing: bool, is_old: bool, reason: str) -> None:
    summary = {"fits_nothing": fits_nothing, "reason": "limit reached"}
    job = {"id": "job_1", "name": "test", "status": status, "open_needs": 0, "summary": summary}
    bodies = [{"items": [job]}, {"pools": [{"pool": "big", "verdict": "missing"}]}]
    with patch("ssl.SSLContext"), patch("cluster.Transport") as transport:
        transport.return_value.send.side_effect = [Response(200, Message(), body) for body in bodies]
        result = Cluster(SETTINGS).result(run_of("head", "ACTIVE", MONDAY if is_old else datetime.now(timezone.utc)))

    assert (result.outcome, result.detail) == ("waiting" if reason else "running", reason)


def test_alternating_reasons_are_posted_once() -> None:
    history: list[Status] = []
    for reason in "ababa":
        history += missing_statuses(history, {"main": Result("waiting", reason, "1")})

    assert [status.description for status in history] == ["main: waiting: a", "main: waiting: b"]
    assert [status.state for status in missing_statuses(history, {})] == ["error"]


class Repository:
    """A repository that keeps its statuses between polls. Its commit `bad` has a live run."""

    def __init__(self, overlap: str) -> None:
        self.settings = replace(SETTINGS, overlap=overlap)
        self.runs = [WITHDRAWN]
        self.results: dict[str, Result] = {}
        self.statuses: dict[str, list[Status]] = {}

        self.cluster = create_autospec(Cluster)
        self.cluster.runs.side_effect = lambda _: list(self.runs)
        self.cluster.result.side_effect = lambda run: self.results.get(run.id, Result("running", "", run.id))
        self.cluster.submit.side_effect = self.submit
        self.cluster.cancel.side_effect = self.cancel

        self.forge = create_autospec(Forge)
        self.forge.has_file.side_effect = lambda commit, _: commit != "empty"
        self.forge.history.side_effect = lambda commit: list(self.statuses.get(commit, []))
        self.forge.post.side_effect = lambda commit, status: self.statuses.setdefault(commit, []).append(status)

    def submit(self, _repo: str, _branch: str, commit: str, *_: object) -> None:
        if commit == "typo":
            raise RejectedError("no")
        self.runs.append(replace(WITHDRAWN, id=f"pipe_{len(self.runs) + 2}", commit=commit))

    def cancel(self, run: Run, reason: str) -> None:
        self.runs[self.runs.index(run)] = replace(run, status="CANCELLED", is_live=False)
        self.results[run.id] = Result("cancelled", reason, run.id)

    def poll(self, **heads: str) -> dict[str, str]:
        """Returns the visible status of each commit."""
        remote = create_autospec(Remote)
        remote.heads.return_value = heads
        remote.clone.side_effect = lambda _, directory: (directory / ".hodei.yaml").touch()

        poll = RepositoryPoll(self.settings, self.cluster, "team/app")
        poll.forge = self.forge
        poll.remote = remote
        poll.run(MONDAY)
        return {commit: f"{history[-1].state} {history[-1].description}" for commit, history in self.statuses.items()}


@pytest.mark.parametrize("head", ["typo", "empty"])
def test_a_head_without_a_run_ends_the_earlier_run_until_it_is_pushed_back(head: str) -> None:
    repository = Repository("replace")
    assert repository.poll(main=head)["bad"] == f"error main: cancelled: replaced by commit {head}"
    assert repository.poll(main="bad")["bad"] == "pending main: running"


@pytest.mark.parametrize(("overlap", "head"), [("replace", "fix"), ("wait", "typo"), ("wait", "empty")])
def test_a_run_that_is_replaced_or_awaited_is_not_cancelled(overlap: str, head: str) -> None:
    repository = Repository(overlap)
    repository.poll(main=head)
    repository.cluster.cancel.assert_not_called()


@pytest.mark.parametrize("head", ["typo", "empty"])
def test_a_push_ends_an_earlier_retry_but_no_later_one(head: str) -> None:
    repository = Repository("replace")
    repository.cancel(WITHDRAWN, "it hangs")
    for retry_id in ("pipe_3", "pipe_4"):
        repository.runs.append(replace(WITHDRAWN, id=retry_id, is_retry=True))
        repository.poll(main=head)
    assert [run.id for run in repository.runs if run.is_live] == ["pipe_4"]


def test_a_queued_head_names_the_run_ahead_and_is_built_after_it() -> None:
    repository = Repository("wait")
    queued = "pending main: queued: behind pipeline 2"
    assert repository.poll(main="fix") == {"bad": "pending main: running", "fix": queued}

    repository.forge.post.reset_mock()
    repository.poll(main="fix")
    repository.forge.post.assert_not_called()

    repository.cancel(WITHDRAWN, "it hangs")
    repository.cluster.upload.side_effect = [PollError("disk full"), "digest"]
    assert repository.poll(main="fix")["fix"] == queued
    assert repository.poll(main="fix")["fix"] == "pending main: running"


def test_a_skipped_head_does_not_stay_pending_and_can_be_pushed_back() -> None:
    repository = Repository("wait")
    repository.poll(main="fix")
    assert repository.poll(main="newer")["fix"] == "error main: cancelled: replaced by a later push"

    repository.cancel(WITHDRAWN, "it hangs")
    assert repository.poll(main="fix")["fix"] == "pending main: running"


@pytest.mark.parametrize("outcome", ["cancelled", "failed"])
def test_a_deleted_branch_yields_to_the_remaining_ones(outcome: str) -> None:
    repository = Repository("replace")
    repository.runs = [GOOD, replace(GOOD, id="pipe_2", branch="fix")]
    repository.results = {"pipe_1": Result("succeeded", "", "1"), "pipe_2": Result(outcome, "", "2")}
    assert repository.poll(main="head", fix="head") == {"head": f"{STATES[outcome]} fix: {outcome}"}
    assert repository.poll(main="head") == {"head": "success main: succeeded"}


def test_only_a_lasting_internal_error_of_the_forge_fails_a_read() -> None:
    forge = Forge(read_settings(ENV), "team/app")
    broken = Response(500, Message(), None)
    responses = [broken, Response(200, Message(), {})] + [broken] * 4

    with patch.object(forge.transport, "send", side_effect=responses), patch("time.sleep"):
        assert forge.has_file("head", ".hodei.yaml")
        with pytest.raises(PollError, match="HTTP 500"):
            forge.has_file("head", ".hodei.yaml")
