"""A data-parallel training for gangs.sh, with a checkpoint after each step in the directory that is its argument.

Rank 0 appends the round and the step to the file `steps`. A round that finds the file `last-round` at its start runs 20 more steps. Rank 0
then repeats the whole training alone, and compares the weights.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as distributed

STEP_SECONDS = 0.1


def create() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)


def learn(model: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int, ranks: list[int]) -> None:
    inputs = torch.cat([torch.randn(16, 8, generator=torch.Generator().manual_seed(2 * step + rank)) for rank in ranks])
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True).sin()).backward()
    optimizer.step()


def main(directory: Path) -> None:
    distributed.init_process_group("gloo")
    rank, checkpoint = distributed.get_rank(), directory / "checkpoint"
    (directory / f"rank-{rank}").write_text(f"{os.environ['HODEI_HOSTS']} {os.getpid()}\n")
    (model, optimizer), step = create(), 0
    if checkpoint.exists():
        step, weights, momentum = torch.load(checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(momentum)
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    last = step + 20 if (directory / "last-round").exists() else None
    while step != last:
        step += 1
        learn(parallel, optimizer, step, [rank])
        if rank == 0:
            with (directory / "steps").open("a") as steps:
                print(os.environ["HODEI_ATTEMPT"], step, file=steps)
            torch.save((step, model.state_dict(), optimizer.state_dict()), directory / "new")
            (directory / "new").replace(checkpoint)
        time.sleep(STEP_SECONDS)
    distributed.barrier()
    distributed.destroy_process_group()
    if rank == 0:
        alone, optimizer = create()
        for earlier in range(1, step + 1):
            learn(alone, optimizer, earlier, [0, 1])
        torch.testing.assert_close(model.state_dict(), alone.state_dict())
        print("same weights")


main(Path(sys.argv[1]))
