"""A training that leaves its checkpoints and SIGTERM to Lightning, as docs/run-jobs/long-jobs.md says. Each epoch is one step."""

from pathlib import Path

import common
import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint


class Regression(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = common.create_model()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())

    def training_step(self, _batch: torch.Tensor) -> torch.Tensor:
        return common.loss(self.model, self.global_step + 1)

    def on_train_epoch_end(self) -> None:
        # Lightning may overwrite its checkpoint in place, so only a new file is certain to fail on a full disk.
        Path(f"metrics-{self.global_step}").write_text("done")

        common.report_step(self.global_step)
        common.stall_if_asked(Path("ckpt/last.ckpt"))
        self.trainer.should_stop = common.is_finished(self.global_step)


def main() -> None:
    regression = Regression()
    saver = ModelCheckpoint("ckpt", filename="last", enable_version_counter=False)
    trainer = Trainer(callbacks=[saver], accelerator="cpu", max_epochs=-1, enable_progress_bar=False, enable_model_summary=False)

    common.report_start()
    trainer.fit(regression, torch.utils.data.DataLoader([0]), ckpt_path="last")
    common.write_result(regression.model)


main()
