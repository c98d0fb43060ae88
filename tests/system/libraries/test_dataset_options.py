"""Transforms, labels, groups, splits, mixtures and file trees in PyTorch datasets."""

from __future__ import annotations

import json
import pickle
from collections import Counter
from itertools import islice

import pytest

import blockstore
from blockstore.errors import InvalidRequest
from tests.support.doc_examples import BLOCK
from tests.support.paths import ROOT

pytest.importorskip("torch", reason="`make programs` installs it")

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

STEMS = [f"{kind}/{stem}" for kind in ("cats", "dogs") for stem in ("a", "a-1", "a.k", "a.k.b", *range(30))]
STEMS.append("emus/a")
GROUP = ["jpg", "seg.png", "txt"]
FILES = sorted(f"{stem}.{extension}" for stem in STEMS for extension in GROUP)
CLASSES = ["cats", "dogs", "emus"]


def snapshot_of(store, bucket_name, names):
    bucket = store.create_bucket(bucket_name)
    with bucket.batch() as batch:
        for name in names:
            batch.put(name, b"" if name.endswith("/") else name.encode(), metadata={"kind": name[3::-1]})
    return bucket.snapshot("v1")


@pytest.fixture(scope="module")
def snapshot(store):
    return snapshot_of(store, "options", FILES)


@pytest.fixture(scope="module")
def tree(store):
    live = store.create_file_tree("options-tree")
    for kind in CLASSES:
        (live / kind).mkdir()
    for name in FILES:
        live.write(name, name.encode())
    snapshot = live.snapshot("v1")
    live.write(FILES[0], b"changed later")
    return snapshot


@pytest.fixture(autouse=True)
def alone(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def names_in(batches):
    return [name for batch in batches for name in batch[0]]


@pytest.mark.parametrize("indexed", [False, True])
@pytest.mark.parametrize("source", ["snapshot", "tree"])
def test_groups_have_their_own_files_and_label(request, source, indexed):
    dataset = request.getfixturevalue(source).dataset(group=GROUP, labels="directory", indexed=indexed)
    assert (len(dataset), dataset.classes) == (len(STEMS), CLASSES)
    assert sorted(pickle.loads(pickle.dumps(dataset)), key=lambda sample: sample[0]) == [
        (stem, {key: f"{stem}.{key}".encode() for key in GROUP}, CLASSES.index(stem[:4]))
        for stem in sorted(STEMS)
    ]


def test_incomplete_groups_and_other_files_are_reported(store):
    snapshot = snapshot_of(store, "incomplete", ["x/", "x/a.jpg", "x/a.txt", "x/b.jpg", "y/b.txt", "z.GIF"])
    with pytest.raises(InvalidRequest, match=r"2 in total.*'x/b.jpg' has no 'x/b.txt'"):
        snapshot.dataset(group=["jpg", "txt"])
    with pytest.warns(UserWarning, match=r"1 in total; \.gif: 1") as caught:
        assert list(snapshot.dataset(group=["jpg", "txt"], skip_incomplete=True).names) == ["x/a"]
    assert [warning.filename for warning in caught] == [__file__]
    with pytest.raises(InvalidRequest, match=r"z\.GIF"):
        snapshot.dataset(labels="directory")


def test_hidden_and_stray_files_are_neither_samples_nor_classes(store):
    hidden = [".DS_Store", ".ipynb_checkpoints/1.jpg", "cats/._1.jpg", "cats/Thumbs.db", "__MACOSX/c/1.jpg"]
    photos = ["caf\u00e9/1.JPG", "cafe\u0301/2.jpeg", "cats/1.jpg"]
    snapshot = snapshot_of(store, "hidden", [f".t/{name}" for name in [*hidden, *photos, "list.csv"]])
    with pytest.warns(UserWarning, match=r"hidden.*5 in total|\.csv: 1") as caught:
        dataset = snapshot.dataset(prefix=".t/", labels="directory", extensions=["jpg", ".JPEG"])
    assert len(caught) == 2
    assert dataset.classes == ["caf\u00e9", "cats"]
    assert {name[3:]: label for name, _, label in dataset} == dict(zip(photos, [0, 0, 1], strict=True))
    with pytest.raises(InvalidRequest, match=r"list\.csv"):
        snapshot.dataset(prefix=".t/", labels="directory")
    assert len(snapshot.dataset()) == 9


def test_nested_directories_require_an_explicit_rule(store):
    snapshot = snapshot_of(store, "nested", ["t/cats/2023/1.jpg", "t/dogs/2024/1.jpg"])
    with pytest.raises(InvalidRequest, match=r"directory:top.*directory:parent"):
        snapshot.dataset(prefix="t/", labels="directory")
    assert snapshot.dataset(prefix="t/", labels="directory:top").classes == ["cats", "dogs"]
    assert snapshot.dataset(labels="directory:parent").classes == ["2023", "2024"]


def test_groups_ignore_case_and_refuse_what_they_cannot_pair(store):
    names = ["a/1.JPG", "a/1.txt", "b/1.JPG", "b/1.jpg", "c/images/1.jpg", "c/masks/1.png"]
    snapshot = snapshot_of(store, "cases", names)
    dataset = snapshot.dataset(prefix="a/", group=["jpg", "txt"], labels="metadata:kind", classes=[".1/a"])
    assert list(dataset) == [("a/1", {"jpg": b"a/1.JPG", "txt": b"a/1.txt"}, 0)]
    with pytest.raises(InvalidRequest, match="ambiguous"):
        snapshot.dataset(prefix="b/", group=["jpg"])
    with pytest.raises(InvalidRequest, match="same directory"):
        snapshot.dataset(prefix="c/", group=["jpg", "png"], skip_incomplete=True)


def test_grouping_does_not_change_the_split(snapshot):
    stems = snapshot.dataset(group=GROUP, split="validation").names
    assert {f"{stem}.{key}" for stem in stems for key in GROUP} == set(
        snapshot.dataset(split="validation").names
    )


def test_labels_come_from_metadata_or_follow_the_given_classes(snapshot):
    dataset = snapshot.dataset(labels="metadata:kind")
    assert dataset.class_to_idx == {"sgod": 0, "stac": 1, "sume": 2}
    assert {(name[:4], label) for name, _, label in dataset} == {("dogs", 0), ("cats", 1), ("emus", 2)}
    emus = snapshot.dataset(prefix="emus/", labels="directory", classes=CLASSES)
    assert [label for _, _, label in emus] == [2, 2, 2]
    with pytest.warns(UserWarning, match="same class") as caught:
        snapshot.dataset(prefix="emus/", labels="directory")
    assert [warning.filename for warning in caught] == [__file__]


def test_splits_are_disjoint_complete_and_stable(store, snapshot, tree):
    options = {"group": GROUP, "labels": "directory", "validation_fraction": 0.3}
    train, validation = (snapshot.dataset(split=split, **options) for split in ("train", "validation"))
    assert sorted([*train.names, *validation.names]) == sorted(STEMS)
    assert 10 < len(validation) < 30
    assert train.classes == validation.classes == CLASSES  # Only one split has the emu.
    larger = snapshot_of(store, "larger", [*FILES, *(f"ants/{n}.{key}" for n in range(9) for key in GROUP)])
    for source in (larger, tree):
        other = source.dataset(split="validation", seed=3, **options)
        assert set(other.names) & set(STEMS) == set(validation.names)


@pytest.mark.parametrize(
    "options",
    [
        {"transform": 1},
        {"labels": "folder"},
        {"labels": "metadata:missing"},
        {"labels": "directory", "classes": ["cats", "dogs"]},
        {"labels": "directory", "classes": [*CLASSES, "cats"]},
        {"classes": CLASSES},
        {"group": "jpg"},
        {"group": ["jpg", ".jpg"]},
        {"group": ["jpg", "png"]},
        {"skip_incomplete": True},
        {"extensions": "jpg"},
        {"extensions": ["gif"]},
        {"extensions": ["jpg"], "group": GROUP},
        {"split": "validation", "validation_fraction": 1e-9},
        {"split": "test"},
        {"split": "train", "validation_fraction": 10},
        {"validation_fraction": 0.2},
    ],
)
def test_invalid_options_are_refused(snapshot, options):
    with pytest.raises(InvalidRequest):
        snapshot.dataset(**options)


def test_a_state_loads_only_into_the_same_selection(snapshot, tree):
    def create():
        pair = [snapshot.dataset(), tree.dataset()]
        return [
            *pair,
            snapshot.dataset(split="train"),
            snapshot.dataset(split="validation"),
            snapshot.dataset(split="train", validation_fraction=0.2),
            snapshot.dataset(group=GROUP),
            snapshot.dataset(extensions=GROUP),
            snapshot.dataset(group=GROUP[::-1]),
            snapshot.dataset(labels="directory"),
            snapshot.dataset(labels="directory", classes=CLASSES[::-1]),
            blockstore.mix(pair),
            blockstore.mix(pair, [1, 2]),
            blockstore.mix(
                [snapshot.dataset(group=GROUP), pair[1]], [1, 1], samples_per_epoch=2 * len(FILES)
            ),
        ]

    states = [json.loads(json.dumps(dataset.state_dict())) for dataset in create()]
    for dataset, own in zip(create(), states, strict=True):
        dataset.load_state_dict(own)
        for state in states:
            if state is not own:
                with pytest.raises(InvalidRequest):
                    dataset.load_state_dict(state)
    assert snapshot.dataset(transform=len).state_dict() == states[0]


def fail_on_emu(data):
    if data == b"emus/a.jpg":
        raise IndexError("cannot decode")
    return data


@pytest.mark.parametrize("n_workers", [0, 2])
def test_a_failed_transform_names_the_sample_and_does_not_skip_it(snapshot, n_workers):
    dataset, seen = snapshot.dataset(transform=fail_on_emu), []
    loader = dataset.loader(8, num_workers=n_workers, persistent_workers=n_workers > 0)
    with pytest.raises(RuntimeError, match=r"emus/a\.jpg.*cannot decode"):
        seen.extend(name for names, _ in loader for name in names)
    if n_workers:  # PyTorch's traceback keeps the workers alive until some later garbage collection.
        loader._iterator._shutdown_workers()
    resumed = snapshot.dataset().loader(8)
    resumed.load_state_dict(loader.state_dict())
    assert sorted(seen + names_in(resumed)) == FILES


def test_a_failed_transform_does_not_end_an_indexed_loop(snapshot):
    with pytest.raises(RuntimeError, match=r"emus/a\.jpg"):
        list(snapshot.dataset(indexed=True, transform=fail_on_emu))


@pytest.mark.parametrize("how", ["fork", "spawn"])
def test_a_mixture_yields_every_sample_once_across_ranks_workers_and_a_resume(snapshot, tree, how):
    def create(**rank_options):
        parts = [
            snapshot.dataset(group=GROUP, labels="directory", transform=len),
            tree.dataset(labels="directory", transform=len),
        ]
        return blockstore.mix(parts, seed=7, **rank_options)

    batches = []
    for rank in range(2):
        loader = create(rank=rank, world_size=2).loader(8)
        batches += islice(loader, 3)
    resumed = create().loader(8, num_workers=2, multiprocessing_context=how)
    resumed.load_state_dict(loader.state_dict())
    batches += resumed
    assert sorted(names_in(batches)) == sorted(STEMS + FILES) == sorted(resumed.dataset.names)
    for batch in batches:
        for name, size, label in zip(*batch, strict=True):
            assert (size, label) == (3 if name in STEMS else len(name), CLASSES.index(name[:4]))


@pytest.mark.parametrize(("total", "n_cats", "n_emus"), [(None, 27, 3), (100, 90, 10)])
def test_weighted_epochs_use_samples_evenly(snapshot, total, n_cats, n_emus):
    parts = [snapshot.dataset(prefix="cats/"), snapshot.dataset(prefix="emus/")]
    loader, seen = blockstore.mix(parts, [0.9, 0.1], samples_per_epoch=total).loader(8), Counter()
    for _ in range(5):
        names = names_in(loader)
        assert Counter(name[:4] for name in names) == {"cats": n_cats, "emus": n_emus}
        seen.update(names)
        for part in parts:
            counts = [seen[name] for name in part.names]
            assert max(counts) - min(counts) <= 1


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
def test_a_stateful_loader_resumes_a_weighted_mixture_in_a_later_epoch(snapshot):
    loaders = pytest.importorskip("torchdata.stateful_dataloader", reason="`make programs` installs it")

    def create():
        parts = [snapshot.dataset(split="train"), snapshot.dataset(group=GROUP, transform=repr)]
        mixture = blockstore.mix(parts, [1, 1])
        return loaders.StatefulDataLoader(mixture, batch_size=8, num_workers=2, collate_fn=list)

    loader, resumed = create(), create()
    loader.dataset.set_epoch(2)
    batches = iter(loader)
    assert len(list(islice(batches, 3))) == 3
    resumed.load_state_dict(loader.state_dict())
    assert list(resumed) == list(batches) != []


def test_unsuitable_datasets_cannot_be_mixed(snapshot):
    plain = snapshot.dataset()
    for options in ({"seed": 1}, {"equal": True}, {"indexed": True}, {"labels": "directory"}):
        with pytest.raises(InvalidRequest):
            blockstore.mix([plain, snapshot.dataset(**options)])
    with pytest.raises(InvalidRequest):
        blockstore.mix([plain, blockstore.mix([plain])])


def test_a_tree_dataset_has_files_and_links_to_files_in_name_order(store):
    live = store.create_file_tree("options-links")
    (live / "d/a").mkdir(parents=True)
    for name in ("d/a/b", "d/a.txt", "d/a0", "other"):
        live.write(name, name.encode())
    for name, target in {"file": "../other", "directory": "a", "dangling": "nothing", "loop": "loop"}.items():
        (live / "d" / name).symlink_to(target)
    with pytest.raises(InvalidRequest, match="snapshot"):
        live.dataset()
    with pytest.warns(UserWarning, match="3 in total"):
        dataset = live.snapshot("v1").dataset(prefix="/d/", indexed=True)
    assert list(dataset) == [
        ("d/a.txt", b"d/a.txt"),
        ("d/a/b", b"d/a/b"),
        ("d/a0", b"d/a0"),
        ("d/file", b"other"),
    ]
    with pytest.warns(UserWarning, match="empty"):
        assert not list(live.at("v1").dataset(prefix="missing/"))


def test_the_guide_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with blockstore.open("./data") as store:
        for name in ("photos", "drawings", "scenes"):
            snapshot_of(store, name, FILES[:-3])
        home = store.create_file_tree("home")
        for kind in CLASSES:
            (home / "photos" / kind).mkdir(parents=True)
            home.write(f"photos/{kind}/1.jpg", b"x")
    scope = {"decode": len}
    try:
        for _, text in BLOCK.findall((ROOT / "docs/guides/datasets.md").read_text()):
            exec(text, scope)
    finally:
        scope["store"].close()
    assert (len(scope["mixture"]), scope["dataset"].classes) == (272, CLASSES)
