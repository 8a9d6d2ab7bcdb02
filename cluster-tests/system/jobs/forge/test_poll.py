"""What a poll builds, queues, cancels and reports. The suite `python` runs these tests."""

import random
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from world import Killed, World

from build_requests import Request
from errors import PollError, RefusedStatusError, UnavailableError, UnknownCommitError
from events import PUSH, Build
from runs import Run
from statuses import STATES, Status


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def building(commit: str, overlap: str = "replace") -> World:
    """A world whose branch `main` has a live run."""
    world = World(overlap=overlap)
    world.poll()
    assert world.poll(main=commit) == {commit: "pending main: running"}
    return world


def test_a_rollback_is_built_after_retention() -> None:
    world = building("a")
    for commit in "ba":
        world.finish_runs()
        world.poll()
        world.runs.clear()
        assert world.poll(main=commit)[commit] == "pending main: running"
    assert world.built == ["a", "b", "a"]


def test_an_idle_poll_asks_the_forge_nothing_and_writes_nothing() -> None:
    world = building("a")
    world.finish_runs("FAILED")
    world.poll(live="b", invalid="typo", blocked="secret", plain="empty", skipped="skip")
    template = world.template

    for _ in range(2):
        world.poll()
        assert (world.forge.method_calls, world.template) == ([], template)
        world.runs = world.live()


def test_a_result_outlasts_both_an_outage_and_its_run() -> None:
    world = building("a")
    world.finish_runs()
    world.forge.post.side_effect = UnavailableError
    world.poll(failures=1)

    world.runs.clear()
    world.forge.post.side_effect = world.post
    assert world.poll() == {"a": "success main: succeeded"}


def test_a_run_that_is_removed_unseen_does_not_stay_pending() -> None:
    world = building("a")
    world.runs.clear()
    assert world.poll() == {"a": "error main: removed: the run's result is unknown"}


@pytest.mark.parametrize(("error", "failures"), [(UnknownCommitError, 0), (RefusedStatusError, 1)])
def test_a_status_that_can_never_be_posted_is_dropped(error: type[Exception], failures: int) -> None:
    world = building("a")
    world.forge.post.side_effect = error
    world.poll(failures, main="empty")
    world.poll()
    assert world.forge.method_calls == []


def test_an_interrupted_submission_is_cancelled_and_repeated() -> None:
    world = World()
    world.poll()
    world.runs.append(Run("pipe_0", Build(PUSH, "refs/heads/main", "a"), "CREATED", 1, 1, is_live=True, has_started=False))
    assert world.poll(main="a") == {"a": "pending main: running"}
    assert (world.runs[0].status, world.built) == ("CANCELLED", ["a"])


@pytest.mark.parametrize("overlap", ["replace", "wait"])
@pytest.mark.parametrize("seed", range(10))
def test_killed_polls_neither_lose_nor_repeat_a_build(seed: int, overlap: str) -> None:
    chance = random.Random(seed)
    world = World(overlap=overlap)
    for step in range(25):
        commit = f"{chance.choice(['good', 'good', 'good', 'typo', 'empty', 'skip'])}{step}"
        world.changes_left = chance.randrange(8)
        with suppress(Killed):
            world.poll(0, **{chance.choice(["main", "fix"]): commit})
        if chance.random() < 0.4:
            world.finish_runs()

    world.changes_left = float("inf")
    for _ in range(3):
        world.finish_runs()
        statuses = world.poll()

    assert len(world.built) == len(set(world.built))
    assert all(statuses[commit].startswith("success") for commit in world.refs.values() if commit.startswith("good"))
    assert all("rejected" in statuses[commit] for commit in world.refs.values() if commit.startswith("typo"))
    assert set(world.built) <= statuses.keys()
    assert not any(status.startswith("pending") for status in statuses.values())


GOOD = Run("pipe_1", Build(PUSH, "refs/heads/main", "head"), "COMPLETED", 0, 0)
BAD = Run("pipe_2", Build(PUSH, "refs/heads/main", "bad"), "ACTIVE", 0, 0, is_live=True)


@pytest.mark.parametrize(
    ("runs", "description", "recorded_id", "is_built"),
    [
        pytest.param([GOOD, BAD], "succeeded", "pipe_1", True, id="pushed back"),
        pytest.param([BAD], "succeeded", "pipe_1", True, id="pushed back to a removed run"),
        pytest.param([GOOD, BAD, replace(GOOD, id="pipe_3", is_retry=True)], "succeeded", "pipe_3", True, id="pushed back and retried"),
        pytest.param([GOOD, BAD, replace(GOOD, id="pipe_3")], "succeeded", "pipe_1", False, id="already rebuilt"),
        pytest.param([BAD], "succeeded", "pipe_3", False, id="newest run removed"),
        pytest.param([GOOD, replace(BAD, is_retry=True)], "succeeded", "pipe_1", False, id="old commit retried"),
        pytest.param([], "failed", "pipe_1", False, id="all runs removed"),
        pytest.param([], "queued", "pipe_1", True, id="queued"),
        pytest.param([], "rejected", "builds", True, id="rejected"),
    ],
)
def test_the_first_poll_adopts_earlier_builds(runs: list[Run], description: str, recorded_id: str, is_built: bool) -> None:
    world = World()
    world.runs = list(runs)
    world.statuses[PUSH, "head"] = [Status(STATES[description], f"main: {description}", f"/#/pipelines/{recorded_id}")]
    world.poll(main="head")
    assert world.built == (["head"] if is_built else [])


def test_no_branch_is_built_before_the_forge_has_said_whether_it_was() -> None:
    world = World()
    history = world.forge.history.side_effect
    world.forge.history.side_effect = UnavailableError
    world.poll(failures=1, main="a")
    assert world.built == []

    world.forge.history.side_effect = history
    assert world.poll() == {"a": "pending main: running"}


@pytest.mark.parametrize(("head", "successor"), [("typo", "pipeline"), ("empty", "commit empty")])
def test_a_head_without_a_build_ends_the_earlier_run_until_it_is_pushed_back(head: str, successor: str) -> None:
    world = building("a")
    assert world.poll(main=head)["a"] == f"error main: cancelled: replaced by {successor}"
    assert world.poll(main="a")["a"] == "pending main: running"


@pytest.mark.parametrize(("overlap", "head"), [("replace", "skip"), ("wait", "typo"), ("wait", "empty"), ("wait", None)])
def test_a_run_continues(overlap: str, head: str | None) -> None:
    assert building("a", overlap).poll(main=head)["a"] == "pending main: running"


@pytest.mark.parametrize("head", ["typo", "empty", None])
def test_a_push_ends_an_earlier_retry_but_no_later_one(head: str | None) -> None:
    world = building("a")
    world.finish_runs("FAILED")
    for _ in range(2):
        retry = world.retry(world.runs[0])
        world.poll(main=head)
    assert world.live() == [retry]


def test_a_rejected_rebuild_is_not_green() -> None:
    world = World()
    world.has_secret = True
    for commit in ("secret", "b"):
        world.poll(main=commit)
        world.finish_runs()

    world.has_secret = False
    assert world.poll(main="secret")["secret"] == "error main: rejected: no secret"


def test_only_a_rejection_by_the_clusters_state_is_tried_again_and_without_a_clone() -> None:
    world = World()
    world.poll(main="secret", fix="typo")
    world.remote.reset_mock()
    world.cluster.reset_mock()
    world.poll()
    assert (world.remote.inspect.call_count, world.cluster.rejection.call_count, len(world.runs)) == (0, 1, 2)

    world.has_secret = True
    assert world.poll() == {"secret": "pending main: running", "typo": "error fix: rejected: no"}


def test_the_retry_of_a_rejection_submits_the_ref_once() -> None:
    world = World()
    world.poll(main="typo")
    world.retry(world.runs[0])
    world.poll()
    world.poll()
    assert [run.status for run in world.runs] == ["FAILED", "CANCELLED", "FAILED"]

    world.poll(main=None)
    retry = world.retry(world.runs[-1])
    world.poll()
    assert world.reasons[retry.id] == "main has nothing to build"


def test_a_queued_head_names_the_run_ahead_and_is_built_after_it() -> None:
    world = building("a", "wait")
    assert world.poll(main="b") == {"a": "pending main: running", "b": "pending main: queued: behind pipeline 0001"}

    world.finish_runs()
    world.cluster.upload.side_effect = [PollError("disk full"), "digest"]
    assert world.poll(failures=1)["b"] == "pending main: queued"
    assert world.poll()["b"] == "pending main: running"


def test_a_superseded_head_does_not_stay_pending_and_can_be_pushed_back() -> None:
    world = building("a", "wait")
    world.poll(main="b")
    assert world.poll(main="c")["b"] == "error main: cancelled: replaced by a later push"

    world.finish_runs()
    assert world.poll(main="b")["b"] == "pending main: running"


@pytest.mark.parametrize(("head", "built"), [("skip-b", ["a", "b"]), ("skip-a", ["a"]), ("a", ["a"])])
def test_a_queued_commit_is_built_unless_a_push_withdraws_it(head: str, built: list[str]) -> None:
    world = building("a", "wait")
    world.poll(main="b")
    world.poll(main=head)
    for _ in range(3):
        world.finish_runs()
        world.poll()
    assert world.built == built


@pytest.mark.parametrize("status", ["CANCELLED", "FAILED"])
def test_a_deleted_branch_yields_to_the_remaining_ones(status: str) -> None:
    world = building("a")
    world.finish_runs()
    world.poll(fix="a")
    world.finish_runs(status)
    assert world.poll()["a"].startswith(f"{STATES[status.lower()]} fix: {status.lower()}")
    assert world.poll(fix=None) == {"a": "success main: succeeded"}


@pytest.mark.parametrize(("status", "bases"), [("COMPLETED", ["a"]), ("FAILED", []), ("", [])])
def test_changes_count_from_the_previous_push_only_if_it_has_succeeded(status: str, bases: list[str]) -> None:
    world = building("a")
    if status:
        world.finish_runs(status)
        world.poll(main="skip")
        world.runs.clear()

    world.poll(main="b")
    assert [call.args[0] for call in world.remote.tree.call_args_list] == bases


def test_tags_are_built_when_they_appear_or_move_but_not_when_they_are_selected() -> None:
    world = World(tags=["v*"])
    world.refs = {"refs/tags/v1": "a", "refs/tags/other": "b"}
    world.poll()
    world.refs |= {"refs/tags/v1": "c", "refs/tags/v2": "skip"}
    world.settings = replace(world.settings, tags=["*"])
    assert world.poll() == {"c": "pending v1: running", "skip": "pending v2: running"}


@pytest.mark.parametrize(("overlap", "live_events"), [("replace", ["push", "cron"]), ("wait", ["push"])])
def test_a_request_replaces_no_push(overlap: str, live_events: list[str]) -> None:
    world = building("a", overlap)
    world.requests = [Request("request", "team/app", "main", "cron")]
    world.poll()
    assert [run.build.event for run in world.live()] == live_events


@pytest.mark.parametrize("changes", range(4))
def test_a_request_is_built_once_despite_a_killed_poll(changes: int) -> None:
    world = building("a")
    world.requests = [Request("request", "team/app", "main", "manual")]
    world.changes_left = changes
    with pytest.raises(Killed):
        world.poll()

    world.changes_left = float("inf")
    world.poll()
    assert (world.built, world.reasons["request"]) == (["a", "a"], "started pipeline 0002")


@pytest.mark.parametrize("template", [{"by": "user/eve", "by_name": "eve"}, {"by": "user/ci", "file": "name: other"}])
def test_a_record_that_the_bridge_has_not_written_fails_the_poll(template: dict[str, str]) -> None:
    world = World()
    world.template = template
    assert world.poll(failures=1, main="a") == {}
