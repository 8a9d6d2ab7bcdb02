"""A training that saves as docs/run-jobs/long-jobs.md says. Under `torchrun` it is data-parallel."""

import signal
import threading
from pathlib import Path

import common
import torch
from torch import distributed

CHECKPOINT = Path("ckpt/state.pt")


def train(rank: int, stopping: threading.Event) -> None:
    model = common.create_model()
    optimizer = torch.optim.Adam(model.parameters())
    step = 0
    if CHECKPOINT.exists():
        step, weights, momentum = torch.load(CHECKPOINT)
        model.load_state_dict(weights)
        optimizer.load_state_dict(momentum)

    trained = torch.nn.parallel.DistributedDataParallel(model) if distributed.is_initialized() else model
    if rank == 0:
        common.report_start()

    while not common.is_finished(step):
        if stopping.is_set():
            return

        step += 1
        optimizer.zero_grad()
        common.loss(trained, step, rank).backward()
        optimizer.step()

        if rank == 0:
            common.report_step(step)
            torch.save((step, model.state_dict(), optimizer.state_dict()), "state.tmp")
            Path("state.tmp").replace(CHECKPOINT)
            common.stall_if_asked(CHECKPOINT)

    if rank == 0:
        common.write_result(model)


def main() -> None:
    stopping = threading.Event()
    if distributed.is_torchelastic_launched():
        distributed.init_process_group("gloo")
        train(distributed.get_rank(), stopping)
        distributed.barrier()
        distributed.destroy_process_group()
    else:
        signal.signal(signal.SIGTERM, lambda *_: stopping.set())
        train(0, stopping)


main()
