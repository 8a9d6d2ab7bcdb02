"""Ending jobs without running them."""

import pytest
from harness import Fleet, Proxy

import hodei

# No worker has this many cores, so the job waits.
TOO_MANY_CORES = 1000


def test_a_waiting_job_is_approved(cluster: hodei.Cluster) -> None:
    approval = cluster.run(["false"], cpu=TOO_MANY_CORES)
    deploy = cluster.run(["echo", "deployed"], spec={"depends_on": [approval.id]})
    with pytest.raises(hodei.Conflict, match="waits for its dependencies"):
        deploy.mark("succeeded")
    with pytest.raises(hodei.InvalidRequest, match="result: expected"):
        approval.mark("approved")
    with pytest.raises(hodei.InvalidRequest, match="progress"):
        approval.update(progress="x" * 257)

    approval.update(progress="waiting for Ana").mark("succeeded", reason="approved").check()

    assert approval.exit_code is None
    assert list(deploy.check().logs()) == ["deployed"]


def test_a_rejection_whose_answer_is_lost_still_succeeds(fleet: Fleet, cluster: hodei.Cluster) -> None:
    job = cluster.run(["true"], cpu=TOO_MANY_CORES)
    tries: list[bytes] = []

    def loses_first_answer(request: bytes, _passed: int) -> bool:
        if not request.startswith(b"POST"):
            return False

        tries.append(request)
        return len(tries) == 1

    # Plain HTTP lets the proxy read the requests.
    with (
        Proxy(fleet.nodes[0].http_address, loses_first_answer) as proxy,
        hodei.connect(f"http://{proxy.address}", key=fleet.key("admin")) as unlucky,
    ):
        unlucky.job(job.id).mark("failed", reason="rejected")

    assert len(tries) == 2
    with pytest.raises(hodei.JobFailed, match="marked by first-admin: rejected"):
        job.check()
