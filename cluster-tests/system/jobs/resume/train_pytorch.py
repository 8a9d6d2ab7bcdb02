"""A plain PyTorch training with two loader processes. It overwrites one checkpoint after each epoch, and SIGTERM kills it."""

import itertools
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

CHECKPOINT = Path("ckpt/checkpoint.pt")


def main() -> None:
    inputs = torch.randn(64, 8)
    loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=16, shuffle=True, num_workers=2)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.Adam(model.parameters())

    last_epoch = 0
    if CHECKPOINT.exists():
        checkpoint = torch.load(CHECKPOINT, weights_only=True)
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        last_epoch = checkpoint["epoch"]
    print("resumed from", last_epoch)

    for epoch in itertools.count(last_epoch + 1):
        for batch, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(batch), targets).backward()
            optimizer.step()
            time.sleep(0.4)

        torch.save({"epoch": epoch, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
        print("saved", epoch)


main()
