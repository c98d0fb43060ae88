"""One process of a training run that uses a recipe of the training guide.

Usage: `training_rank.py RECIPE STORE DIRECTORY STOP_STEP`. The process appends each batch that it trains on
to `DIRECTORY/batches-RANK`. At the beginning of step `STOP_STEP`, it creates `DIRECTORY/stopped-RANK` and
waits to be killed. It resumes from the checkpoint in `DIRECTORY` if there is one.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch import distributed

import blockstore
from tests.support.doc_examples import load_function
from tests.support.waiting import LIMIT_SECONDS

STEPS = itertools.count()


def load_recipe(name):
    return load_function("docs/guides/training.md", f"fit_with_{name}")


def collate(samples):
    assert all(name.encode() == content for name, content in samples)
    return torch.tensor([int(name) for name, _ in samples])


def record(batch):
    rank = distributed.get_rank()
    if next(STEPS) == int(sys.argv[4]):
        Path(f"stopped-{rank}").touch()
        while True:
            signal.pause()
    with open(f"batches-{rank}", "a") as log:
        print(json.dumps(batch.tolist()), file=log)


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, batch):
        record(batch)
        return super().forward(batch.float()[:, None]).mean()


def run_lightning(snapshot):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint(".", "saved", every_n_train_steps=5)
    checkpoint = "saved.ckpt" if os.path.exists("saved.ckpt") else None
    options = {"accelerator": "cpu", "callbacks": [saver], "logger": False, "enable_progress_bar": False}
    load_recipe("lightning")(snapshot, Module(), collate, checkpoint, **options)


def run_accelerate(snapshot):
    from accelerate import Accelerator
    from torch.utils.data import DataLoader

    accelerator = Accelerator()
    for dispatch_batches in (True, False):
        accelerator.dataloader_config.dispatch_batches = dispatch_batches
        loader = accelerator.prepare(DataLoader(snapshot.dataset(), batch_size=8, collate_fn=collate))
        try:
            next(iter(loader))
        except blockstore.errors.InvalidRequest:
            continue
        raise AssertionError("A loader that shards twice was accepted.")
    model = Model()
    load_recipe("accelerate")(snapshot, model, torch.optim.SGD(model.parameters()), collate, "saved")


def run_torchdata(snapshot):
    distributed.init_process_group("gloo")
    path = Path(f"saved-{distributed.get_rank()}")
    load_recipe("torchdata")(
        snapshot,
        lambda batch: record(collate(list(zip(*batch, strict=True)))),
        lambda state: torch.save(state, path),
        torch.load(path) if path.exists() else None,
    )
    distributed.barrier()
    distributed.destroy_process_group()


def run_checkpoint(_):
    """Save a sharded model in the volume `DIRECTORY.name`, and load it into a different model."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def train(seed):
        torch.manual_seed(seed)
        model = fully_shard(torch.nn.Linear(3_000, 3_000), mesh=mesh)  # Each shard exceeds one part.
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
        model(torch.rand(3_000)).sum().backward()
        optimizer.step()
        return model, optimizer

    def is_equal(*runs):
        tensors = [
            [model.weight, optimizer.state[model.weight]["momentum_buffer"]] for model, optimizer in runs
        ]
        return [torch.equal(a.to_local(), b.to_local()) for a, b in zip(*tensors, strict=True)]

    distributed.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2,))
    os.environ["BLOCKSTORE"] = sys.argv[2]
    saved, loaded = train(1), train(2)
    url = f"blockstore://{Path.cwd().name}/step-1"
    load_function("docs/guides/training.md", "save_checkpoint")(url, *saved)
    assert is_equal(saved, loaded) == [False, False]
    load_function("docs/guides/training.md", "load_checkpoint")(url, *loaded)
    assert is_equal(saved, loaded) == [True, True]
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    os.chdir(sys.argv[3])
    with blockstore.open(sys.argv[2], timeout=LIMIT_SECONDS) as store:
        globals()[f"run_{sys.argv[1]}"](store.bucket("numbers").at("v1"))
