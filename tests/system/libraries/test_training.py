"""PyTorch's DataLoader on a snapshot: sharding, ordering and resumption."""

from __future__ import annotations

import copy
import json
import multiprocessing
import pickle
from itertools import chain, islice

import pytest

import blockstore
from blockstore.errors import InvalidRequest
from tests.support.doc_examples import BLOCK
from tests.support.paths import ROOT

torch = pytest.importorskip("torch", reason="`make programs` installs it")

from torch import distributed  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")  # more workers than CPUs
NAMES = [f"train/{number:03d}" for number in range(203)]


@pytest.fixture(scope="module")
def snapshot(store: blockstore.Store) -> blockstore.Snapshot:
    bucket = store.create_bucket("samples")
    with bucket.batch() as batch:
        for name in [*NAMES, "README"]:
            batch.put(name, name.encode() * 9)
    return bucket.snapshot("v1")


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def names_of(loader) -> list[str]:
    """Return the sample names in order, and check each sample's content."""
    pairs = [pair for names, contents in loader for pair in zip(names, contents, strict=True)]
    assert all(content == name.encode() * 9 for name, content in pairs)
    return [name for name, _ in pairs]


@pytest.mark.parametrize("how", ["fork", "spawn"])
def test_workers_share_epoch_and_reshuffle_for_next(snapshot, how):
    dataset = snapshot.dataset(seed=7, prefix="train/")
    loader = DataLoader(
        dataset, batch_size=10, num_workers=2, multiprocessing_context=how, persistent_workers=True
    )
    orders = []
    for epoch in range(2):
        dataset.set_epoch(epoch)
        orders.append(names_of(loader))
        assert sorted(orders[-1]) == NAMES
    assert orders[0] != orders[1]


def test_rank_is_read_from_environment(snapshot, monkeypatch):
    dataset = snapshot.dataset(prefix="train/")
    seen = []
    monkeypatch.setenv("WORLD_SIZE", "3")
    for rank in range(3):
        monkeypatch.setenv("RANK", str(rank))
        seen.append(names_of(DataLoader(dataset, batch_size=8)))
    assert [len(names) for names in seen] == [68, 68, 67]
    assert sorted(chain(*seen)) == NAMES
    monkeypatch.delenv("WORLD_SIZE")
    with pytest.raises(InvalidRequest, match=r"RANK=.*WORLD_SIZE="):
        next(iter(dataset))


def train(dataset, rank, rendezvous, results):
    """Run one rank that only `torch.distributed` knows. Its spawned worker is outside the group."""
    distributed.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=2)
    dataset.set_epoch(5)
    results.put(names_of(DataLoader(dataset, batch_size=8, num_workers=1, multiprocessing_context="spawn")))
    distributed.destroy_process_group()


def test_rank_is_read_from_torch_distributed(snapshot, tmp_path):
    dataset = snapshot.dataset(prefix="train/", equal=True)
    context = multiprocessing.get_context("spawn")
    results = context.Queue()
    ranks = [
        context.Process(target=train, args=(dataset, rank, tmp_path / "meeting", results))
        for rank in range(2)
    ]
    for rank in ranks:
        rank.start()
    seen = [results.get(timeout=600) for _ in ranks]
    for rank in ranks:
        rank.join()
    assert [len(names) for names in seen] == [101, 101]
    assert len(set(chain(*seen))) == 202


def test_samples_in_data_loader_suggests_dataset(snapshot):
    with pytest.raises(TypeError, match=r"snapshot.dataset\(\)"):
        next(iter(DataLoader(snapshot.samples())))


def test_training_guide_examples_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with blockstore.open("./data") as store:
        photos = store.create_bucket("photos")
        photos.put("cats/1.jpg", b"...")
        photos.put("dogs/1.jpg", b".")
    for _, text in BLOCK.findall((ROOT / "docs/guides/training.md").read_text()):
        if "\ndef " not in text:  # test_frameworks.py and test_recipes.py run these.
            exec(text, {"__name__": "__main__"})
    assert capsys.readouterr().out == "cats/1.jpg 3\n" * 3


def test_training_resumes_mid_epoch(snapshot):
    def begin(n_workers):
        dataset = snapshot.dataset(seed=7, prefix="train/")
        return dataset, DataLoader(dataset, batch_size=10, num_workers=n_workers)

    dataset, loader = begin(0)
    whole = [names_of(dataset.batches(loader)) for _ in range(2)]
    assert whole[0] != whole[1]

    dataset, loader = begin(2)
    loop = dataset.batches(loader)
    seen = names_of([next(loop) for _ in range(7)])
    saved = json.loads(json.dumps(dataset.state_dict()))
    assert saved["snapshot"] == "samples@v1"
    del loop
    seen += names_of(dataset.batches(loader))  # as after `break`
    assert seen == whole[0]

    for n_workers in (0, 1):
        dataset, loader = begin(n_workers)
        dataset.load_state_dict(saved)
        dataset.set_epoch(dataset.epoch)
        assert names_of(dataset.batches(loader)) == whole[0][70:]
        assert names_of(dataset.batches(loader)) == whole[1]


def test_training_resumes_with_fewer_ranks(snapshot):
    seen = []
    for rank in range(3):
        dataset = snapshot.dataset(prefix="train/", rank=rank, world_size=3)
        loop = dataset.batches(DataLoader(dataset, batch_size=10))
        seen += names_of([next(loop), next(loop)])
    state = dataset.state_dict()
    for rank in range(2):
        dataset = snapshot.dataset(prefix="train/", rank=rank, world_size=2)
        dataset.load_state_dict(state)
        seen += names_of(dataset.batches(DataLoader(dataset, batch_size=10)))
    assert sorted(seen) == NAMES


def test_unknown_position_cannot_be_saved(snapshot):
    dataset = snapshot.dataset(prefix="train/")
    loader = DataLoader(dataset, batch_size=10, num_workers=1)
    state = dataset.state_dict()
    next(iter(loader))
    with pytest.raises(InvalidRequest, match=r"position.*unknown"):
        dataset.state_dict()
    dataset.load_state_dict({**state, "done": 10})
    with pytest.raises(InvalidRequest, match="set_epoch"):  # the loader would restart the epoch
        next(iter(loader))
    with pytest.raises(InvalidRequest, match=r"seed\D+0\D+1"):
        snapshot.dataset(prefix="train/", seed=1).load_state_dict(state)


def test_batches_rejects_an_unordered_loader(snapshot):
    dataset = snapshot.dataset(prefix="train/")
    loader = DataLoader(dataset, batch_size=10, num_workers=1, in_order=False)
    with pytest.raises(InvalidRequest, match="in_order=True"):
        next(iter(dataset.batches(loader)))


def test_indexed_dataset_supports_random_access(snapshot):
    dataset = snapshot.dataset(indexed=True, prefix="train/")
    assert (len(dataset), dataset.names) == (203, NAMES)
    assert dataset[-1] == (NAMES[-1], NAMES[-1].encode() * 9)
    assert [name for name, _ in dataset] == NAMES  # iteration terminates
    loader = DataLoader(dataset, batch_size=10, shuffle=True, num_workers=1, multiprocessing_context="fork")
    order = names_of(loader)
    assert order != sorted(order) == NAMES
    with pytest.raises(InvalidRequest, match="indexed=True"):
        snapshot.dataset(indexed=True, seed=7)


def test_indexed_batch_uses_one_request(snapshot, monkeypatch):
    calls = []
    read_many = type(snapshot).read_many
    monkeypatch.setattr(
        type(snapshot), "read_many", lambda *args, **kwargs: calls.append(1) or read_many(*args, **kwargs)
    )
    names_of(DataLoader(snapshot.dataset(indexed=True, prefix="train/"), batch_size=29))
    assert len(calls) == 7


@pytest.mark.parametrize("indexed", [False, True])
def test_samples_are_cached_on_local_disk(snapshot, tmp_path, indexed):
    dataset = snapshot.dataset(indexed=indexed, prefix="train/", cache=tmp_path)
    loader = DataLoader(dataset, batch_size=10, num_workers=1)
    assert sorted(names_of(loader)) == NAMES
    assert len([path for path in tmp_path.rglob("*") if path.is_file()]) == 203
    assert sorted(names_of(loader)) == NAMES


def test_prefix_without_objects_warns(snapshot):
    with pytest.warns(UserWarning, match="'trian/'") as caught:
        dataset = snapshot.dataset(prefix="trian/")
    assert caught[0].filename == __file__
    assert names_of(dataset.batches(DataLoader(dataset))) == []


def test_directory_markers_warn_unless_skipped(store):
    bucket = store.create_bucket("marked")
    objects = {"cats/": b"", "cats/1": b"1", "cats/empty": b"", "odd/": b"data"}
    for name, content in objects.items():
        bucket.put(name, content)
    snapshot = bucket.snapshot("v1")
    with pytest.warns(UserWarning, match="1 of 4.*skip_markers=True"):
        kept = snapshot.dataset()
    skipped = snapshot.dataset(skip_markers=True)
    for dataset, other in [(kept, skipped), (skipped, kept)]:
        with pytest.raises(InvalidRequest, match="skip_markers"):
            dataset.load_state_dict(other.state_dict())
    assert dict(iter(kept)) == objects
    del objects["cats/"]
    assert dict(iter(skipped)) == objects
    assert list(snapshot.dataset(indexed=True, skip_markers=True).names) == list(objects)


def test_rank_is_not_needed_before_iteration(snapshot, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    dataset = copy.deepcopy(snapshot.dataset(prefix="train/"))
    dataset.set_epoch(1)
    assert len(dataset) == 203
    monkeypatch.setenv("RANK", "1")
    assert len(dataset) == len(list(dataset)) == 101


@pytest.mark.parametrize("drop_last", [False, True])
def test_length_of_loader_counts_partial_batches_of_workers(snapshot, drop_last):
    dataset = snapshot.dataset(prefix="train/")
    options = {"batch_size": 29, "num_workers": 2, "drop_last": drop_last}
    plain, tracking = DataLoader(dataset, **options), dataset.loader(**options)
    assert len(plain) == sum(1 for _ in plain) == (6 if drop_last else 8)
    assert len(tracking) == sum(1 for _ in tracking) == 7
    assert len(dataset) == 203


def test_plain_loop_keeps_its_order_without_set_epoch(snapshot):
    dataset = snapshot.dataset(prefix="train/")
    loader = DataLoader(dataset, batch_size=10, num_workers=2, persistent_workers=True)
    order = [name for name, _ in dataset]
    assert names_of(loader)[:20] == names_of(loader)[:20] == order[0:20:2] + order[1:20:2]


@pytest.mark.parametrize("keep_loops", [False, True])
@pytest.mark.parametrize(("drop_last", "n_samples"), [(False, 203), (True, 200)])
def test_taking_exactly_one_epoch_starts_the_next(snapshot, drop_last, n_samples, keep_loops):
    dataset = snapshot.dataset(prefix="train/")
    loader = DataLoader(dataset, batch_size=10, drop_last=drop_last)
    loops, orders = [], set()
    for _ in range(3):
        loops.append(dataset.batches(loader))
        orders.add(tuple(names_of(islice(loops[-1], len(loader)))))
        if not keep_loops:
            loops.clear()
    loops.clear()
    assert [len(order) for order in orders] == [n_samples] * 3
    assert dataset.epoch == 3


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda dataset: pickle.loads(pickle.dumps(dataset))])
def test_copy_reshuffles_with_persistent_workers(snapshot, clone):
    original = snapshot.dataset(prefix="train/")
    dataset = clone(original)
    loader = DataLoader(dataset, batch_size=10, num_workers=2, persistent_workers=True)
    first = names_of(loader)
    dataset.set_epoch(1)
    assert names_of(loader) != first
    assert original.epoch == 0


def test_loader_resumes_from_state_but_not_after_a_peek(snapshot):
    reference = snapshot.dataset(prefix="train/")
    whole = [names_of(reference.batches(DataLoader(reference, batch_size=10))) for _ in range(2)]
    loader = snapshot.dataset(prefix="train/").loader(10, num_workers=2, persistent_workers=True)
    next(iter(loader))
    states = [loader.state_dict() for _ in loader]
    assert names_of(loader) == whole[1]
    for state, rest in [(states[6], whole[0][70:]), (states[-1], whole[1])]:
        loader.load_state_dict(state)
        next(iter(loader))
        assert names_of(loader) == rest
