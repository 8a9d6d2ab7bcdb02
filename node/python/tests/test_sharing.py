"""Teams, private rights, and names that several users have."""

import pytest
from harness import Fleet

import hodei


@pytest.fixture(scope="module")
def users(tmp_path_factory):
    """Ana and ci are the team web, and Bob is not. No job runs."""
    directory = tmp_path_factory.mktemp("sharing")
    with Fleet(directory, nodes=1, agents=0, slots=0) as fleet:
        fleet.start()
        names = ["ana", "ci", "bob"]
        for name in names:
            token = fleet.cli("token", "create", "--role=user", "--name", name)
            fleet.cli("enroll", fleet.nodes[0].address, "--token", token, "--identity", directory / name)
        fleet.cli("team", "put", "web", "--member=ana", "--member=ci", "--identity", fleet.identity)
        clusters = [fleet.connect(identity=directory / name) for name in names]
        yield clusters
        for cluster in clusters:
            cluster.close()


def test_the_option_comes_before_the_spec_and_the_variable(users, monkeypatch, tmp_path):
    ana = users[0]
    (tmp_path / "ci.toml").write_text("name = 'ci'\njobs.a.run = 'true'")
    monkeypatch.setenv("HODEI_TEAM", "other")
    assert ana.run("true", spec={"team": "web"}).info["team"] == "web"
    assert ana.run("true", team="", spec={"team": "web"}).info["team"] is None
    assert ana.run_pipeline("ci.toml", team="web").info["team"] == "web"
    monkeypatch.setenv("HODEI_TEAM", "web")
    assert [work.info["team"] for work in (ana.run("true"), ana.map(abs, [1]).job, ana.run_pipeline("ci.toml"))] == ["web"] * 3


def test_what_a_job_submits_inherits_its_teams(users, monkeypatch):
    ana, _, bob = users

    def teams(job):
        return job.info["team"], job.info["charged_team"]

    monkeypatch.setenv("HODEI_CHARGED_TEAM", "web")
    assert teams(ana.run("true")) == teams(ana.map(abs, [1]).job) == (None, "web")
    monkeypatch.setenv("HODEI_JOB_TEAM", "web")
    assert teams(ana.run("true")) == teams(ana.map(abs, [1]).job) == ("web", "web")
    assert teams(ana.run("true", team="")) == (None, "web")
    assert teams(bob.run("true")) == (None, None)
    with pytest.raises(hodei.NotAllowed):
        bob.run("true", team="web")


def test_a_name_means_ones_own_then_that_of_the_team(users, caplog):
    ana, ci, bob = users
    own = ana.run("true", name="build", team="web")
    with pytest.raises(hodei.NotFound, match="ana"):
        bob.job("build")
    bob.run("true", name="build")
    assert ana.job("build").id == own.id
    assert "bob has a newer one" not in caplog.text
    assert ci.job("build").id == own.id
    assert "means the job of ana" in caplog.text


def test_others_can_wait_for_a_private_job_but_not_read_it(users):
    ana, _, bob = users
    results = ana.map(abs, [1], name="sweep")
    job = bob.job(results.job.id)
    assert job.info["redacted"]
    results.cancel()
    with pytest.raises(hodei.JobFailed, match="private"):
        job.check()
    for read in (job.files, lambda: bob.attach(job.id, trust=True)):
        with pytest.raises(hodei.NotAllowed):
            read()
