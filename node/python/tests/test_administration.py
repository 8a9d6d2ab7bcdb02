"""The timeouts and maxima of limits, the jobs of a worker, and the email addresses of users."""

from datetime import timedelta

import pytest
from harness import Fleet

import hodei


def test_the_timeouts_of_a_limit_are_set_shown_and_removed(cluster: hodei.Cluster) -> None:
    def timeouts() -> tuple[str | None, str | None]:
        limit = next(limit for limit in cluster.limits() if limit["name"] == "timed")
        return limit["default_timeout"], limit["max_timeout"]

    cluster.put_limit("timed", default_timeout=3600, max_timeout=timedelta(days=7))
    assert timeouts() == ("1h", "7d")
    assert cluster.run(["true"], limits=["timed"]).info["timeout"] == "1h"
    with pytest.raises(hodei.InvalidRequest, match="at most 7d"):
        cluster.run(["true"], limits=["timed"], timeout="8d")

    with pytest.raises(hodei.InvalidRequest, match="max_timeout"):
        cluster.put_limit("timed", default_timeout="2h", max_timeout="long")
    cluster.put_limit("timed", max_timeout="2d")
    assert timeouts() == ("1h", "2d")

    cluster.put_limit("timed", default_timeout=None, max_timeout="any")
    assert timeouts() == (None, None)


def test_the_maxima_of_a_limit_refuse_larger_requests(cluster: hodei.Cluster) -> None:
    limit = cluster.put_limit("bounded", max_priority=0, max_grace_period=timedelta(minutes=2))
    assert (limit["max_priority"], limit["max_grace_period"]) == (0, "2m")

    with pytest.raises(hodei.InvalidRequest, match="at most 0"):
        cluster.run(["true"], limits=["bounded"], priority=1)
    with pytest.raises(hodei.InvalidRequest, match="at most 2m"):
        cluster.run(["true"], limits=["bounded"], spec={"grace_period": "3m"})

    limit = cluster.put_limit("bounded", max_priority="any", max_grace_period=30)
    assert (limit["max_priority"], limit["max_grace_period"]) == (None, "30s")


def test_jobs_are_listed_by_their_worker(cluster: hodei.Cluster) -> None:
    placed = cluster.run(["true"], name="by-worker-placed").wait()
    unplaced = cluster.run(["true"], name="by-worker-unplaced", gpu=64)
    worker = placed.info["attempts"][-1]["worker_id"]

    assert [job.id for job in cluster.jobs("by-worker-*", worker=worker)] == [placed.id]
    unplaced.cancel()


def test_only_an_administrator_sets_an_email_address(cluster: hodei.Cluster, fleet: Fleet) -> None:
    user = cluster.users()[0]["id"]
    cluster.set_email(user, "ana@example.org")

    with pytest.raises(hodei.InvalidRequest, match="email"):
        cluster.set_email(user, "no address")
    with pytest.raises(hodei.NotFound, match="nobody"):
        cluster.set_email("nobody", "ana@example.org")
    with fleet.connect(identity=None, key=fleet.key("read"), ca=fleet.identity / "ca.pem") as reader, pytest.raises(hodei.NotAllowed):
        reader.set_email(user, None)
    assert cluster.users()[0]["email"] == "ana@example.org"

    cluster.set_email(user, None)
    assert cluster.users()[0]["email"] is None
