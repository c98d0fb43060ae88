"""Training under Lightning, Accelerate and torchdata, with the recipes of the training guide."""

from __future__ import annotations

import copy
import importlib.util
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest
from blockstore.models.samples import Permutation
from tests.support.paths import ROOT
from tests.support.waiting import wait_for, wait_until

# The frameworks warn about the number of CPUs, and about deprecations in each other.
pytestmark = pytest.mark.filterwarnings("ignore")

for library in ("torch", "lightning", "accelerate", "torchdata"):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"`make programs` installs {library}", allow_module_level=True)

N_SAMPLES = 232  # Two processes with batches of 8 take 15 steps per epoch.


@pytest.fixture(scope="module")
def snapshot(store: blockstore.Store) -> blockstore.Snapshot:
    bucket = store.create_bucket("numbers")
    with bucket.batch() as batch:
        for number in range(N_SAMPLES):
            batch.put(f"{number:03d}", b"%03d" % number)
    return bucket.snapshot("v1")


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def order_of(epoch: int) -> list[int]:
    permutation = Permutation(N_SAMPLES, 7, epoch)
    return [permutation[position] for position in range(N_SAMPLES)]


@contextmanager
def launch(recipe: str, location: str, directory: Path, stop_step: int):
    """Start a run with two ranks, and kill its processes and their workers at the end."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environment = os.environ | {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "ACCELERATE_USE_CPU": "true",
        "PYTHONPATH": str(ROOT),
    }
    ranks = [{"RANK": r, "LOCAL_RANK": r, "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"} for r in "01"]
    script = Path(__file__).with_name("training_rank.py")
    processes = [
        subprocess.Popen(
            [sys.executable, script, recipe, location, directory, str(stop_step)],
            env=environment | rank,
            process_group=0,
        )
        for rank in ([{}] if recipe == "lightning" else ranks)  # Lightning starts its second rank itself.
    ]
    try:
        yield processes
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def wait_for_success(processes) -> None:
    codes = wait_for(
        lambda: [process.poll() for process in processes], lambda codes: None not in codes or any(codes)
    )
    assert set(codes) == {0}


@pytest.mark.usefixtures("snapshot")
def test_distributed_checkpoint_restores_every_shard(location, fs, volume, tmp_path):
    (tmp_path / volume).mkdir()
    with launch("checkpoint", location, tmp_path / volume, stop_step=-1) as processes:
        wait_for_success(processes)
    names = [path.rpartition("/")[2] for path in fs.find(f"{volume}/step-1")]
    assert names == [".metadata", "__0_0.distcp", "__1_0.distcp"]


@pytest.mark.parametrize("recipe", ["lightning", "accelerate", "torchdata"])
def test_recipe_delivers_every_sample_once_per_epoch_across_a_kill(snapshot, location, tmp_path, recipe):
    with launch(recipe, location, tmp_path, stop_step=20) as processes:  # just after a checkpoint

        def have_stopped() -> bool:
            if len(list(tmp_path.glob("stopped-*"))) >= 2:
                return True
            assert all(process.poll() is None for process in processes)
            return False

        wait_until(have_stopped)
    with launch(recipe, location, tmp_path, stop_step=-1) as processes:
        wait_for_success(processes)

    orders = set()
    for rank in range(2):
        lines = (tmp_path / f"batches-{rank}").read_text().splitlines()
        seen, share = list(chain.from_iterable(map(json.loads, lines))), N_SAMPLES // 2
        assert len(seen) == 3 * share
        for epoch in range(3):
            order = seen[epoch * share : (epoch + 1) * share]
            assert sorted(order) == sorted(order_of(epoch)[rank::2])
            orders.add(tuple(order))
    assert len(orders) == 6


def numbers_of(batches) -> list[int]:
    return [int(name) for names, _ in batches for name in names]


def fit(loader, directory, checkpoint=None, **saving) -> dict[int, list[int]]:
    """Train for three epochs on one device, and return the samples of each epoch."""
    import lightning
    import torch

    seen = {}

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(()))

        def training_step(self, batch):
            seen.setdefault(self.current_epoch, []).extend(numbers_of([batch]))
            return self.weight * 1

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint(directory, "{step}", save_top_k=-1, **saving)
    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=3, logger=False, enable_progress_bar=False, callbacks=[saver]
    )
    trainer.fit(Module(), loader, ckpt_path=checkpoint)
    return seen


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"num_workers": 2},
        {"num_workers": 2, "persistent_workers": True},
        {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "spawn"},
    ],
    ids=["no_workers", "forked", "persistent", "spawned"],
)
def test_plain_loader_follows_the_epoch_of_lightning(snapshot, tmp_path, options):
    from torch.utils.data import DataLoader

    # Two workers make 6 batches of 232 samples, where one makes 5.
    seen = fit(DataLoader(snapshot.dataset(seed=7), batch_size=50, **options), tmp_path)
    for epoch in range(3):
        assert sorted(seen[epoch]) == list(range(N_SAMPLES))
        assert seen[epoch][:50] == order_of(epoch)[:: options.get("num_workers", 1)][:50]


def test_set_epoch_overrides_the_epoch_of_lightning(snapshot, tmp_path):
    from torch.utils.data import DataLoader

    dataset = snapshot.dataset(seed=7)
    dataset.set_epoch(0)
    assert list(fit(DataLoader(dataset, batch_size=50), tmp_path).values()) == [order_of(0)] * 3


@pytest.mark.parametrize(
    ("is_stateful", "saving", "step"),
    [
        (False, {}, 5),
        (False, {"every_n_train_steps": 1}, 5),
        (True, {}, 5),
        (True, {"every_n_train_steps": 1}, 7),
    ],
)
def test_lightning_resumes_on_one_device(snapshot, tmp_path, is_stateful, saving, step):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def create_loader():
        dataset = snapshot.dataset(seed=7)
        return StatefulDataLoader(dataset, batch_size=50) if is_stateful else dataset.loader(50)

    fit(create_loader(), tmp_path, **saving)
    seen = fit(create_loader(), tmp_path, tmp_path / f"step={step}.ckpt", **saving)
    assert seen == {1: order_of(1)[(step - 5) * 50 :], 2: order_of(2)}


def test_accelerate_cannot_prepare_the_loader_in_one_process(snapshot):
    from accelerate.data_loader import prepare_data_loader

    with pytest.raises(InvalidRequest):
        prepare_data_loader(snapshot.dataset().loader(8), num_processes=1, process_index=0)


@pytest.mark.parametrize("options", [{}, {"num_workers": 2, "persistent_workers": True}], ids=str)
def test_stateful_loader_resumes_after_any_batch(snapshot, options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def create_loader():
        return StatefulDataLoader(snapshot.dataset(seed=7), batch_size=70, **options)

    loader = create_loader()
    numbers_of(loader)
    loader.dataset.set_epoch(1)
    batches, states = zip(*[(batch, copy.deepcopy(loader.state_dict())) for batch in loader], strict=True)
    for taken, state in enumerate(states, 1):
        loader = create_loader()
        loader.load_state_dict(state)
        assert numbers_of(loader) == numbers_of(batches[taken:])
        loader.dataset.set_epoch(2)
        assert sorted(numbers_of(loader)) == list(range(N_SAMPLES))


def test_stateful_loader_refuses_a_resume_that_would_repeat_samples(snapshot):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def resume(**options):
        loader = StatefulDataLoader(snapshot.dataset(seed=7, **options), batch_size=10)
        loader.load_state_dict(state)
        return loader

    first = StatefulDataLoader(snapshot.dataset(seed=7), batch_size=10)
    state = next(first.state_dict() for _ in first.dataset.batches(first))
    with pytest.raises(InvalidRequest, match="world_size"):
        numbers_of(resume(rank=0, world_size=2))
    loader = resume()
    with pytest.raises(InvalidRequest, match="for batch in loader"):
        numbers_of(loader.dataset.batches(loader))
    assert numbers_of(loader) == order_of(0)[10:]
