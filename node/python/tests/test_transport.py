"""What travels with which request, and connections that are kept open."""

import io
import os

import pytest
from harness import Proxy, eventually

from hodei.api import _bundles, _deadline, _downloads, _http, _jobs, _submission

SPEC = {"run": "cat shared own > out", "outputs": ["out"]}


@pytest.fixture
def requests(monkeypatch):
    """The paths of all requests."""
    paths, request = [], _http.Pool.request

    def noting(pool, server, method, path, *rest):
        paths.append(path.removeprefix("/api/v1").partition("?")[0])
        return request(pool, server, method, path, *rest)

    monkeypatch.setattr(_http.Pool, "request", noting)
    return paths


def run(cluster, shared, own):
    connection, bundles = cluster._connection, [shared, _bundles.Bundle([("own", own)])]
    job = _jobs.Job(connection, _submission.submit(connection, "/jobs", {"spec": SPEC}, bundles, keep_running=True))
    job._request_inlined("out", [0])
    while True:
        job._advance(_deadline.Deadline(None))
        if job._has_ended:
            return job


def test_small_files_need_no_request_of_their_own(cluster, requests):
    shared, large = _bundles.Bundle([("shared", b"a")]), os.urandom(70_000)
    run(cluster, shared, b"")
    requests.clear()
    job = run(cluster, shared, b"b")
    assert [path for path in requests if "bundles" in path or "files" in path] == []
    assert (job._take_inlined(0), job._take_inlined(0)) == (b"ab", None)

    job, content = run(cluster, shared, large), io.BytesIO()
    assert job._take_inlined(0) is None
    _downloads.download_file(cluster._connection, job.id, "out", content)
    assert content.getvalue() == b"a" + large


def test_an_upload_that_went_with_its_last_job_is_sent_again(cluster, requests):
    shared = _bundles.Bundle([("shared", os.urandom(8))])
    _jobs.release(cluster._connection, run(cluster, shared, b""))
    assert run(cluster, shared, b"").status == "COMPLETED"
    assert requests.count("/bundles") == 2


def test_an_upload_that_is_under_way_outlasts_its_timeout(cluster, monkeypatch):
    request, failures = _http.Pool.request, [_http.TransportError("timed out")] * 8

    def interrupted(pool, server, method, path, headers, content, timeout):
        if path.endswith("/bundles") and failures:
            list(content)
            raise failures.pop()
        return request(pool, server, method, path, headers, content, timeout)

    monkeypatch.setattr(_http.Pool, "request", interrupted)
    assert _bundles.Bundle([("large", bytes(2 * _bundles.BLOCK_SIZE))]).upload(cluster._connection, timeout=0.0)


def test_a_connection_serves_again_unless_it_was_closed(fleet):
    with Proxy(fleet.nodes[0].address, lambda *_: False) as proxy, fleet.connect(proxy.address) as cluster:
        connection = cluster._connection
        for _ in range(3):
            connection.get("/pools")
        [(_, idle)] = connection.pool()._idle[proxy.address]
        assert _http._is_open(idle)
        proxy.server_close()
        eventually(lambda: not _http._is_open(idle))
