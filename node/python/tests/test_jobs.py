"""Jobs and pipelines, with their logs and files."""

import os
from pathlib import Path

import pytest
from harness import eventually

import hodei
from hodei.api._jobs import reason_text

PIPELINE = """
name = "release"
params.channel = {type = "string"}
params.signed = {type = "bool"}

[jobs.build]
env = {CHANNEL = "${params.channel}", SIGNED = "${params.signed}"}
run = 'echo "$(cat source) $CHANNEL $SIGNED" > built'
outputs = ["built"]

[jobs.test]
inputs = ["build"]
run = 'cat built; test -e "$(cat marker)" || exit 4'
"""


def test_a_job_from_its_files_to_its_outputs(cluster):
    Path("project").mkdir()
    Path("project/build").write_text(
        "mkdir -p dist/bin; cp build dist/bin/tool; chmod 750 dist/bin/tool; ln -s bin/tool dist/$1; touch junk dist/a.o"
    )
    job = cluster.run(["sh", "build", "link"], send="project", outputs=["dist/*"], exclude_outputs="**/*.o", name="build")
    assert job.wait().check() is job
    assert (job.status, job.exit_code, job.info["name"]) == ("COMPLETED", 0, "build")
    assert cluster.job("build").id == cluster.job(job.id).id == job.id
    assert (job.files(), job.files("**/tool")) == (["dist/bin/tool", "dist/link"], ["dist/bin/tool"])
    assert job.download("out") == [Path("out/dist/bin/tool"), Path("out/dist/link")]
    assert Path("out/dist/link").is_symlink() and Path("out/dist/link").read_text() == Path("project/build").read_text()
    assert Path("out/dist/bin/tool").stat().st_mode & 0o777 == 0o750
    assert job.download("part", "**/tool") == [Path("part/dist/bin/tool")]
    with pytest.raises(hodei.NotFound):
        job.download("none", "junk")


def test_a_download_gives_what_exists_and_names_the_rest(cluster, caplog):
    job = cluster.run("test $HODEI_TASK_ID = 1 && ln -s nowhere best", spec={"array": {"count": 2}}, outputs="b*")
    with pytest.raises(hodei.NotFound, match="1 jobs or tasks did not succeed"):
        job.download("out")
    assert Path("out/1/best").is_symlink() and "out/1/best is a link whose target was not kept" in caplog.text


def test_a_download_does_not_write_through_a_link(cluster):
    for directory in ("out", "elsewhere"):
        Path(directory).mkdir()
    Path("out/dist").symlink_to("../elsewhere")
    with pytest.raises(FileExistsError, match="out/dist is a link"):
        cluster.run("mkdir dist; touch a dist/file", outputs=["a", "dist"]).download("out")
    assert (os.listdir("out"), os.listdir("elsewhere")) == (["dist"], [])


def test_a_link_undoes_no_edit(cluster):
    Path("src").mkdir()
    Path("src/conf").write_text("sent")
    job = cluster.run("mkdir dist; ln -s ../src dist/src", send=".", outputs="dist")
    assert Path("src/conf") in job.download(".")
    Path("src/conf").write_text("edited")
    with pytest.raises(FileExistsError, match="src/conf has changed"):
        job.download(".")


def test_a_failed_job_and_its_retry(cluster, tmp_path):
    job = cluster.run(f"[[ -e {tmp_path}/fixed ]] || exit 3")
    with pytest.raises(hodei.JobFailed, match="exit code 3") as failed:
        job.check()
    assert (job.status, job.exit_code, failed.value.exit_code) == ("FAILED", 3, 3)
    Path("fixed").touch()
    assert job.retry().check().id != job.id


def test_an_error_has_the_reason_as_the_node_words_it(cluster: hodei.Cluster) -> None:
    job = cluster.run(["sleep", "1000"])
    job.cancel()
    with pytest.raises(hodei.JobFailed) as failed:
        job.check()
    assert str(failed.value).endswith(f" did not succeed: {job.info['reason']['text']}")


@pytest.mark.parametrize(
    ("reason", "text"),
    [
        ({"kind": "exited", "exit_code": 3}, "exit code 3"),
        ({"kind": "taken_back", "cause": "drained"}, "evicted"),
        ({"kind": "could_not_start", "message": "no such file"}, "could not start: no such file"),
    ],
)
def test_the_reason_of_an_older_node_is_worded_from_its_kind(reason: dict[str, object], text: str) -> None:
    assert reason_text(reason) == text


def test_a_running_job_has_a_history(cluster):
    job = cluster.run(["sleep", "600"])
    try:
        eventually(lambda: any(any(attempt["memory_mb"]) for attempt in job.history()))
        assert [(attempt["attempt"], attempt["live"]) for attempt in job.history()] == [(1, True)]
    finally:
        job.cancel()


def test_a_wait_times_out_and_a_job_is_cancelled(cluster):
    job = cluster.run(["sleep", "1000"])
    with pytest.raises(TimeoutError):
        job.wait(0.05)
    assert job.exit_code is None
    job.cancel()
    assert job.wait().status == "CANCELLED"
    job.cancel()


def test_logs_are_whole_lines_as_they_come(cluster, tmp_path):
    job = cluster.run(f"echo first; until [[ -e {tmp_path}/go ]]; do sleep 0.02; done; printf 'é%.0s' {{1..100000}}; printf '\\n\\nlast'")
    lines = job.logs(follow=True)
    assert next(lines) == "first"
    assert list(job.logs()) == ["first"]
    Path("go").touch()
    assert ["first", *lines] == list(job.logs()) == ["first", "é" * 100000, "", "last"]


def test_logs_have_stderr_and_all_attempts(cluster):
    job = cluster.run('printf "attempt $HODEI_ATTEMPT" >&2; false', spec={"retry": {"failure": 1, "backoff_initial": "1ms"}})
    assert list(job.logs(follow=True)) == ["attempt 1", "attempt 2"]


def test_a_pipeline_and_its_retry(cluster, tmp_path):
    for name, text in {"ci.toml": PIPELINE, "source": "code", "marker": f"{tmp_path}/fixed"}.items():
        Path(name).write_text(text)
    with pytest.raises(hodei.InvalidRequest, match="channel"):
        cluster.run_pipeline("ci.toml", params={"signed": True})
    pipeline = cluster.run_pipeline("ci.toml", params={"channel": "beta", "signed": True}, send=".", labels={"by": "ana"}, replace="beta")
    assert (pipeline.info["labels"], pipeline.info["replace"]) == ({"by": "ana"}, "beta")
    with pytest.raises(hodei.JobFailed, match="job test: exit code 4"):
        pipeline.wait().check()
    assert {name: job.status for name, job in pipeline.jobs().items()} == {"build": "COMPLETED", "test": "FAILED"}
    assert list(pipeline.jobs()["test"].logs()) == ["code beta true"]
    Path("fixed").touch()
    retry = pipeline.retry().check()
    assert cluster.pipeline("release").id == cluster.pipeline(retry.id).id == retry.id
    assert retry.files() == ["build/built"]
    assert [path.read_text() for path in retry.download("out")] == ["code beta true\n"]


def test_a_pipeline_is_repaired(cluster: hodei.Cluster) -> None:
    file = "name = 'night'\njobs.load.run = 'true'\njobs.report = {depends_on = 'load', run = 'false'}"
    Path("night.toml").write_text(file)
    failed = cluster.run_pipeline("night.toml").wait()
    assert failed.plan_retry()["kept_jobs"] == ["load"]

    Path("night.toml").write_text(file.replace("false", "cat header"))
    Path("header").write_text("rows\n")
    repaired = failed.retry(file="night.toml", send="header").check()
    assert repaired.info["changed"]
    assert list(repaired.jobs()["report"].logs()) == ["rows"]
    assert set(repaired.retry(from_jobs="load").check().jobs()) == {"load", "report"}


def test_a_job_on_several_machines(cluster):
    job = cluster.run("true", machines=64)
    assert (job.info["spec"]["machines"], job.info["array"]["tasks"]) == (64, 64)
    job.cancel()
    with pytest.raises(hodei.InvalidRequest, match="image: expected no image"):
        cluster.run("true", machines=2, image="debian")


def test_services(cluster):
    database = {"image": "postgres:17", "port": 5432, "env": {"POSTGRES_PASSWORD": "test"}}
    job = cluster.run("true", image="debian", services={"db": database})
    try:
        assert job.info["spec"]["services"] == {"db": {**database, "command": [], "memory": "1024MiB"}}
        assert job.service_logs("db") == []
        with pytest.raises(hodei.InvalidRequest, match="one of the job's services: db"):
            job.service_logs("cache")
    finally:
        job.cancel()

    with pytest.raises(hodei.InvalidRequest, match=r"services\.db\.port: expected"):
        cluster.run("true", services={"db": {**database, "port": "5432:5432"}})


def test_a_fraction_of_a_gpu(cluster):
    job = cluster.run("true", gpu=0.25)
    try:
        assert job.info["spec"]["resources"]["gpu_fraction"] == 0.25
        assert job.update(gpu=0.5).info["spec"]["resources"]["gpu_fraction"] == 0.5
        assert "gpu_fraction" not in job.update(gpu=1).info["spec"]["resources"]
    finally:
        job.cancel()
    with pytest.raises(hodei.InvalidRequest, match="gpu: expected a whole number, or a fraction"):
        cluster.run("true", gpu=1.5)


def test_usage_and_a_limit_on_resources(cluster, caplog):
    limit = cluster.put_limit("queue:counted", cpu=1.5, memory="1GiB", gpus="any")
    assert (limit["cpu_cores"], limit["memory_mb"], limit["gpus"]) == (1.5, 1024, None)
    job = cluster.run(["sleep", "600"], spec={"queue": "counted"})
    try:
        eventually(lambda: any(row["name"] == "counted" and row["core_hours"] > 0 for row in cluster.usage("1d", by="queue", daily=True)))
    finally:
        job.cancel()
    job = cluster.run(["true"], spec={"queue": "counted"}, cpu=2)
    job._next_explanation = 0
    job._explain_if_stuck()
    job.cancel()
    assert "needs 2 cores, and its limit allows 1.5 cores" in caplog.text
    with pytest.raises(hodei.InvalidRequest, match="since"):
        cluster.usage("last month")


def test_an_endless_pipeline_file_is_rejected(cluster: hodei.Cluster) -> None:
    with pytest.raises(hodei.InvalidRequest, match="at most 1 MiB"):
        cluster.run_pipeline("/dev/zero")
