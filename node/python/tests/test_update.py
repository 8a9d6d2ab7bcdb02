"""Changing and finding jobs."""

from datetime import datetime, timedelta, timezone

import pytest
from harness import Fleet, Proxy, eventually

import hodei


def test_a_job_is_corrected_extended_and_found(cluster: hodei.Cluster) -> None:
    job = cluster.run(["sleep", "600"], name="oversized-1", cpu=1000, timeout="1h")
    assert job.time_left is None
    job.update(cpu=0.1)
    eventually(lambda: job.time_left)

    assert job.update(timeout=timedelta(days=4)).time_left > timedelta(days=3)
    with pytest.raises(hodei.InvalidRequest, match="running"):
        job.update(memory="1GiB", timeout="none")
    assert job.info["timeout"] == "4d"
    assert job.update(timeout="none").time_left is None

    assert [found.id for found in cluster.jobs("oversized-?", since=timedelta(hours=1))] == [job.id]
    for since in ("7d", "2020-01-31", "2020-01-31T12:00:00Z"):
        assert [found.id for found in cluster.jobs("oversized-?", since=since)] == [job.id]
    assert not list(cluster.jobs("oversized*", since=datetime.now(timezone.utc) + timedelta(hours=1)))
    job.cancel()


def test_a_follower_is_told_of_a_restart(cluster: hodei.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    job = cluster.run(["sh", "-c", "echo $HODEI_ATTEMPT; test $HODEI_ATTEMPT = 2"], spec={"retry": {"failure": 1}})
    assert list(job.logs(follow=True)) == ["1", "2"]
    assert "has started again, as attempt 2" in caplog.text


def test_a_retried_update_does_not_undo_a_later_change(fleet: Fleet, cluster: hodei.Cluster) -> None:
    job = cluster.run(["true"], cpu=1000)
    tries: list[bytes] = []

    def loses_first_answer(request: bytes, _passed: int) -> bool:
        if not request.startswith(b"PATCH"):
            return False

        tries.append(request)
        if len(tries) > 1:
            return False

        assert job.info["timeout"] == "1h"
        job.update(timeout="2h")
        return True

    # Plain HTTP lets the proxy read the requests.
    with (
        Proxy(fleet.nodes[0].http_address, loses_first_answer) as proxy,
        hodei.connect(f"http://{proxy.address}", key=fleet.key("admin")) as unlucky,
    ):
        unlucky.job(job.id).update(timeout="1h")

    assert len(tries) == 2
    assert job.info["timeout"] == "2h"
