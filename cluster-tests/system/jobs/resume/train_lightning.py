"""A Lightning training with two loader processes. Its checkpoints and its open log of metrics share one directory."""

import time

import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import TensorBoardLogger
from torch.utils.data import DataLoader


class Regression(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = torch.nn.Linear(8, 1)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())

    def on_train_start(self) -> None:
        print("resumed from", self.current_epoch)

    def on_train_epoch_start(self) -> None:
        print("saved", self.current_epoch)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        time.sleep(0.4)
        loss = torch.nn.functional.mse_loss(self.model(batch), batch.sum(1, keepdim=True))
        self.log("loss", loss)
        return loss


def main() -> None:
    trainer = Trainer(
        callbacks=[ModelCheckpoint("ckpt", save_last=True)],
        logger=TensorBoardLogger("ckpt"),
        log_every_n_steps=1,
        max_epochs=-1,
        enable_progress_bar=False,
    )
    loader = DataLoader(torch.randn(64, 8), batch_size=16, num_workers=2)
    trainer.fit(Regression(), loader, ckpt_path="last")


main()
