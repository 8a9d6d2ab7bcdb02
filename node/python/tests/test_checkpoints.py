"""Checkpoints, and the outputs of single attempts."""

from datetime import timedelta
from pathlib import Path

import pytest
from harness import eventually

import hodei

# Adds a line to the checkpoint, prints how many it has, and exits with 0 when it is stopped.
TRAINING = 'trap "exit 0" TERM; echo step >> ckpt/steps; echo "steps $(wc -l < ckpt/steps)"; sleep 600 & wait'


def stop_after_a_step(job: hodei.Job) -> int:
    """Returns how many steps the job has in its checkpoint."""
    line = next(line for line in job.logs(follow=True) if line.startswith("steps "))
    job.cancel()
    job.wait()
    return int(line.split()[1])


def test_the_checkpoint_of_a_running_job_is_downloaded(cluster: hodei.Cluster) -> None:
    job = cluster.run(TRAINING, checkpoint=Path("ckpt"), checkpoint_every=timedelta(seconds=30))
    [saved] = eventually(lambda: job.checkpoints)
    assert (saved["attempt"], saved["bytes"], job.info["spec"]["checkpoint_every"]) == (1, 5, "30s")

    assert job.files(checkpoint=True) == ["ckpt/steps"]
    assert job.download("out", checkpoint=True) == [Path("out/ckpt/steps")]

    Path("out/ckpt/steps-wal").touch()
    with pytest.raises(FileExistsError, match="steps-wal is not part of this checkpoint"):
        job.download("out", checkpoint=True)
    assert (Path("out/ckpt/steps").read_text(), job.status) == ("step\n", "RUNNING")
    job.cancel()


def test_a_retry_chooses_its_checkpoint_and_timeout(cluster: hodei.Cluster) -> None:
    first = cluster.run(TRAINING, checkpoint="ckpt")
    assert stop_after_a_step(first) == 1

    second = first.retry(timeout=3600)
    assert (stop_after_a_step(second), second.info["spec"]["timeout"]) == (2, "1h")
    third = second.retry(resume="previous")
    assert stop_after_a_step(third) == 2
    assert stop_after_a_step(third.retry(resume="none")) == 1


def test_the_retry_of_a_pipeline_resumes(cluster: hodei.Cluster) -> None:
    Path("train.toml").write_text(f"name = 'train'\n[jobs.train]\ncheckpoint = 'ckpt'\nrun = '{TRAINING}'")
    first = cluster.run_pipeline("train.toml")
    assert stop_after_a_step(first.jobs()["train"]) == 1

    second = first.wait().retry()
    assert stop_after_a_step(second.jobs()["train"]) == 2
    assert stop_after_a_step(second.wait().retry(resume="none").jobs()["train"]) == 1


def test_the_outputs_of_an_earlier_attempt_are_there_while_the_job_runs(cluster: hodei.Cluster) -> None:
    script = "touch try-$HODEI_ATTEMPT; test $HODEI_ATTEMPT = 2; echo again; sleep 600"
    job = cluster.run(script, outputs="try-*", spec={"retry": {"failure": 1}})
    assert "again" in job.logs(follow=True)
    assert job.download("out", attempt=1) == [Path("out/try-1")]

    job.cancel()
    assert (job.files(), job.files(attempt=1)) == (["try-2"], ["try-1"])
    with pytest.raises(hodei.NotFound):
        job.files(attempt=3)


def test_bad_arguments_are_named(cluster: hodei.Cluster) -> None:
    for options in ({"checkpoint": "../ckpt"}, {"checkpoint": ""}, {"checkpoint": "ckpt", "checkpoint_every": 1}, {"checkpoint_every": 60}):
        with pytest.raises(hodei.InvalidRequest, match="checkpoint"):
            cluster.run("true", **options)

    job = cluster.run("false").wait()
    with pytest.raises(ValueError, match="attempt"):
        job.files(attempt=0)
    with pytest.raises(hodei.InvalidRequest, match="checkpoint"):
        job.files(attempt=1, checkpoint=True)
    with pytest.raises(ValueError, match="resume"):
        job.retry(resume="oldest")
    with pytest.raises(hodei.InvalidRequest, match="timeout"):
        job.retry(timeout="soon")


def test_the_changes_of_a_whole_directory_replace_no_local_file(cluster: hodei.Cluster) -> None:
    job = cluster.run("echo job > state; exit 1", checkpoint=".")
    eventually(lambda: job.checkpoints)

    Path("out").mkdir()
    Path("out/state").write_text("mine")
    with pytest.raises(FileExistsError, match="would replace your file out/state"):
        job.download("out", checkpoint=True)

    Path("out/state").rename("out/source")
    job.download("out", checkpoint=True)
    assert [Path("out", name).read_text() for name in ("source", "state")] == ["mine", "job\n"]
