"""Ways to connect, and the errors of requests."""

import re
import socket
from contextlib import ExitStack, suppress

import pytest
from harness import REPOSITORY, Proxy, eventually

import hodei

SUBMISSION, WAIT = b"POST /api/v1/jobs ", b"POST /api/v1/jobs/wait "


@pytest.fixture
def closed_address():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def test_the_version_is_that_of_the_programs():
    assert hodei.__version__ == re.search(r'^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.MULTILINE)[1]


def test_the_example_in_the_overview(client):
    example = re.search(r"```python\n(.*?)```", (REPOSITORY / "docs/start/overview.md").read_text(), re.DOTALL)[1]
    process = client(example)
    assert process.communicate()[0].splitlines() == [str([n * n for n in range(1000)]), str(999 * 999)]
    assert process.returncode == 0


def test_the_variables_of_the_command_line_apply_and_those_of_proxies_do_not(fleet, monkeypatch, closed_address):
    monkeypatch.setenv("HODEI_SERVER", f"{closed_address},{fleet.nodes[0].address}")
    monkeypatch.setenv("HODEI_IDENTITY", str(fleet.identity))
    monkeypatch.setenv("ALL_PROXY", f"http://{closed_address}")
    with hodei.connect() as cluster:
        cluster.run("true").check()
    with pytest.raises(hodei.HodeiError, match="closed"):
        cluster.run("true")


def test_an_api_key_has_its_scope(fleet):
    url, ca = f"https://{fleet.nodes[0].http_address}", fleet.identity / "ca.pem"
    with hodei.connect(url, key=fleet.key("admin"), ca=ca) as cluster:
        assert list(cluster.map(abs, [-1], name="by key")) == [1]
    with hodei.connect(url, key=fleet.key("read"), ca=ca) as cluster:
        assert list(cluster.attach("by key")) == [1]
        with pytest.raises(hodei.NotAllowed):
            cluster.run("true")
    with pytest.raises(hodei.NotAllowed):
        hodei.connect(url, key="wrong", ca=ca)


def test_a_wrong_configuration_is_named(fleet, tmp_path):
    node = fleet.nodes[0]
    for arguments, message in [
        ({}, "no cluster"),
        ({"url": node.address}, "no credentials"),
        ({"url": node.address, "key": "key"}, "ca: "),
        ({"url": "127.0.0.1:port", "identity": fleet.identity}, "url: "),
        ({"url": node.address, "identity": tmp_path}, "cannot read .*ca.pem"),
        ({"url": f"https://{node.http_address}", "key": "key"}, "TLS failed"),
    ]:
        with pytest.raises(hodei.ConfigError, match=message):
            hodei.connect(**arguments)


def test_refusals_are_typed(cluster):
    with pytest.raises(hodei.InvalidRequest) as invalid:
        cluster.run("true", memory="plenty")
    assert (invalid.value.code, invalid.value.field, invalid.value.not_done) == ("invalid_argument", "spec.resources.memory_mb", True)
    for find in (cluster.job, cluster.pipeline, cluster.attach):
        for name in ("absent", "00000000-0000-4000-8000-000000000000"):
            with pytest.raises(hodei.NotFound):
                find(name)
    with pytest.raises(hodei.Conflict):
        cluster.run("true").check().retry()


def repeated(call):
    """With a short timeout, a slow node is as good as none."""

    def attempt():
        with suppress(hodei.Unavailable):
            return call()

    return eventually(attempt)


@pytest.fixture
def connect_through_proxy(fleet):
    """Returns a cluster and its proxy. Requests are plain HTTP, so `cuts` can read them, and no other way to a node is known."""
    with ExitStack() as stack:

        def connect(cuts, **options):
            proxy, key = stack.enter_context(Proxy(fleet.nodes[0].http_address, cuts)), fleet.key("admin")
            return stack.enter_context(repeated(lambda: hodei.connect(f"http://{proxy.address}", key=key, **options))), proxy

        yield connect


def test_a_request_that_reaches_no_node_is_not_done(connect_through_proxy):
    cluster, proxy = connect_through_proxy(lambda *_: False, timeout=0.2)
    proxy.server_close()
    with pytest.raises(hodei.Unavailable) as error:
        cluster.run("true")
    assert error.value.not_done


def test_a_submission_whose_answer_is_lost_makes_one_job(fleet, connect_through_proxy):
    answers_to_lose = [True, True]
    cluster, _ = connect_through_proxy(lambda request, _: request.startswith(SUBMISSION) and answers_to_lose and answers_to_lose.pop())
    job = cluster.run("true", labels={"answer": "lost"})
    assert not answers_to_lose
    assert fleet.cli("job", "list", "--label=answer=lost").split() == [job.id.removeprefix("job_")]


def test_the_outcome_is_unknown_if_all_answers_are_lost(fleet, connect_through_proxy):
    cluster, _ = connect_through_proxy(lambda request, _: request.startswith(SUBMISSION), timeout=0.2)
    with pytest.raises(hodei.OutcomeUnknown) as error:
        cluster.run("true", labels={"answer": "never"})
    assert not error.value.not_done
    assert len(eventually(lambda: fleet.cli("job", "list", "--label=answer=never").split())) == 1


def test_a_wait_outlasts_an_outage_and_warns(connect_through_proxy, caplog, monkeypatch):
    monkeypatch.setattr("hodei.api._connection.OUTAGE_WARNING_DELAY", 0)
    cluster, _ = connect_through_proxy(lambda request, _: request.startswith(WAIT) and not caplog.text)
    assert list(cluster.map(abs, [-1])) == [1]
    assert "the cluster is unavailable" in caplog.text


def test_a_wait_can_be_repeated_after_a_longer_outage(connect_through_proxy):
    is_down = True
    cluster, _ = connect_through_proxy(lambda request, _: request.startswith(WAIT) and is_down, outage=0.2)
    results = cluster.map(abs, [-1])
    with pytest.raises(hodei.Unavailable):
        list(results)
    is_down = False
    assert repeated(results.collect) == [1]
