"""The model and the data of the trainings, and the files through which long-jobs.sh controls them.

These files are in the directory `$CONTROL`. None of them holds a checkpoint.

- `steps`: rank 0 appends its attempt and each step that it has finished.
- `process`: the process id and the directory of rank 0.
- `last-step`: the training ends after this step. If the file is there from the start, the training runs at full speed.
- `stall`: the next save stops halfway, and renames this file to `stalled`.
"""

import hashlib
import os
import signal
import time
from pathlib import Path

import torch

CONTROL = Path(os.environ["CONTROL"])
STEP_SECONDS = 0.0 if (CONTROL / "last-step").exists() else 0.5


def create_model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))


def loss(model: torch.nn.Module, step: int, rank: int = 0) -> torch.Tensor:
    """Each step has data of its own, so a step that is skipped or applied twice changes the weights."""
    time.sleep(STEP_SECONDS)
    inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(2 * step + rank))
    return torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True).sin())


def report_start() -> None:
    (CONTROL / "process").write_text(f"{os.getpid()} {Path.cwd()}\n")


def report_step(step: int) -> None:
    with (CONTROL / "steps").open("a") as steps:
        print(os.environ.get("HODEI_ATTEMPT"), step, file=steps)


def is_finished(step: int) -> bool:
    last_step = CONTROL / "last-step"
    return last_step.exists() and step >= int(last_step.read_text())


def stall_if_asked(checkpoint: Path) -> None:
    """Rewrites half of the checkpoint in place, and waits to be killed."""
    if not (CONTROL / "stall").exists():
        return

    content = checkpoint.read_bytes()
    with checkpoint.open("wb", buffering=0) as file:
        file.write(content[: len(content) // 2])
        (CONTROL / "stall").rename(CONTROL / "stalled")
        signal.pause()


def write_result(model: torch.nn.Module) -> None:
    weights = [parameter.tolist() for parameter in model.parameters()]
    Path("weights").write_text(hashlib.sha256(repr(weights).encode()).hexdigest())
