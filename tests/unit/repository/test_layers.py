"""Imports follow the layer order of docs/design/overview.md."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.sources import COMMAND, LIBRARY, assert_no_offenders, outline, show

LAYERS = (
    "errors", "error_codes", "ids", "config", "version", "metrics", "bounded_cache", "hidden_names",
    "compat", "public",
    "backoff", "formatting",
    "schedules",
    "runtime", "runtime.machine", "runtime.loop", "runtime.disk", "runtime.net", "runtime.http",
    "s3_client",
    "codec", "codec.files",
    "placement",
    "consensus",
    "control.state", "control.health", "control",
    "node.disk", "node",
    "chunk",
    "volume.memory",
    "volume.lsm", "volume.chunks", "volume.journal", "volume.maintenance", "volume.serving", "volume",
    "models",
    "daemon.setup", "daemon",
    "client",
    "mirroring",
    "api.location", "api.admin", "api.volumes", "api.devices", "api.objects", "api.trees", "api.sync",
    "api.datasets", "api",
    "backup",
    "api.blocking", "api.diagnosis_driver", "backup.job",  # The blocking `Store` has a `backup` method.
    "api.expiry_job", "api.mirror_job",
    "gateway.fuse.cache", "gateway.fuse", "gateway.shares", "gateway.fsspec",
    "gateway.objects", "gateway.s3", "gateway.web", "gateway.nbd", "gateway.csi", "gateway",
)  # fmt: skip
"""Folders and single modules, lowest first: a module imports from its own folder and from those before it."""

FACADES = {"blockstore/__init__.py", "blockstore/aio.py", "blockstore/asyncio.py"}
"""They name what programs use: the classes of api/, and the values that these return."""

FACADES_NAME = {
    "aio",
    "asyncio",
    "api",
    "api.admin",
    "api.blocking",
    "api.devices",
    "api.objects",
    "api.trees",
    "api.volumes",
    "client",
    "errors",
    "models",
    "codec",
}
FACADES_NAME |= {"compat", "runtime.machine"}

TRIO_LAYERS = {"runtime", "daemon", "client", "api"}
"""Layers in which any module may perform I/O."""

IO_MODULES = {
    "consensus/pending_requests", "control/announcer", "control/dispatcher", "control/handlers/submit",
    "control/handlers/rotation",
    "control/leader_query", "control/replica", "control/service", "control/supervisor",
    "gateway/fuse/background", "gateway/fuse/cache/open_file", "gateway/fuse/cache/read_ahead",
    "gateway/fuse/connection", "gateway/fuse/interrupts", "gateway/fuse/locks", "gateway/fuse/mounting",
    "gateway/fuse/server", "gateway/nbd/auth", "gateway/nbd/export", "gateway/nbd/handshake",
    "gateway/nbd/memory_budget", "gateway/nbd/retry", "gateway/nbd/server", "gateway/nbd/stream",
    "gateway/nbd/transmission", "gateway/nbd/write_ordering", "gateway/objects/access_keys",
    "gateway/objects/bucket_names", "gateway/objects/bucket_settings",
    "gateway/objects/upload_buffer", "gateway/s3/upload_cleanup", "gateway/s3_server", "gateway/supervisor",
    "gateway/web/overview_data", "node/disk/cache_eviction", "node/repair", "volume/journal/block_fetcher",
    "volume/journal/control_record", "volume/maintenance/clones", "volume/maintenance/flatten",
    "volume/maintenance/parity_check", "volume/maintenance/scheduled_snapshots", "volume/maintenance/tasks",
    "volume/serving/owner_lifecycle", "volume/serving/service", "volume/serving/submitter",
}  # fmt: skip
"""Other modules that perform I/O, besides those named `*_driver.py`. All remaining modules are pure."""

COMMAND_IMPORTS = {
    "",
    "aio",
    "api",
    "backup",
    "client",
    "errors",
    "gateway",
    "ids",
    "config",
    "formatting",
    "daemon",
    "schedules",
}
"""What the command may use of the library: the public API and its client, errors, units, and the daemons."""


@cache
def imported(path: Path) -> list[tuple[int, str]]:
    """Line and full name of each module that a file imports; those only for type checkers count too."""
    return list(_imported(path))


def _imported(path: Path) -> Iterator[tuple[int, str]]:
    for node in outline(path).imports:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield node.lineno, f"{node.module}.{alias.name}"


def layer_of(name: str) -> str:
    """`blockstore.codec.files.run_file.decode` -> `codec.files`; "" for a name of the package itself."""
    parts = name.split(".")[1:]
    return next((layer for n in (2, 1) if (layer := ".".join(parts[:n])) in LAYERS), ".".join(parts[:1]))


def test_imports_are_absolute() -> None:
    assert_no_offenders(
        [
            f"{show(path)}:{node.lineno}"
            for path in (*LIBRARY, *COMMAND)
            for node in outline(path).imports
            if isinstance(node, ast.ImportFrom) and node.level
        ]
    )


def test_a_module_imports_only_from_lower_layers() -> None:
    assert_no_offenders([offence for path in LIBRARY for offence in _layer_violations(path)])


def _layer_violations(path: Path) -> Iterator[str]:
    layer = layer_of(".".join(path.relative_to(ROOT).with_suffix("").parts))
    if show(path) in FACADES:
        allowed = FACADES_NAME
    elif layer in LAYERS:
        allowed = set(LAYERS[: LAYERS.index(layer) + 1])
    else:
        yield f"{show(path)}: belongs to no layer"
        return
    for line, name in imported(path):
        top = name.split(".")[0]
        if top in {"blockstore_cli", "chaos", "tests"}:
            yield f"{show(path)}:{line}: the library imports {name}"
        elif top == "blockstore" and layer_of(name) not in allowed:
            yield f"{show(path)}:{line}: imports {name}, which is not below it"


def test_only_facades_import_modules_by_name() -> None:
    importers = {show(path) for path in LIBRARY if "import_module(" in path.read_text()}
    assert importers <= FACADES | {"blockstore/compat.py"}


def test_there_are_no_import_cycles() -> None:
    """Count imports under `TYPE_CHECKING`, inside functions and by a literal `import_module` call too."""
    modules = {
        ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): path
        for root, paths in ((ROOT, LIBRARY), (ROOT / "cli", COMMAND))
        for path in paths
    }
    # `from a import b` depends on `a.b` if that is a module, and otherwise on `a`.
    dependencies = {
        module: {name if name in modules else name.rpartition(".")[0] for _, name in imported(path)}
        for module, path in modules.items()
    }
    for module, path in modules.items():
        dependencies[module].update(
            args[0] for name, args in outline(path).calls if name == "import_module" and args and args[0]
        )
    try:
        TopologicalSorter(dependencies).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))


def test_pure_modules_import_no_io() -> None:
    assert_no_offenders(
        [
            f"{show(path)}:{line}: imports {name}"
            for path in LIBRARY
            if not _may_do_io(path)
            for line, name in imported(path)
            if name.split(".")[0] in {"trio", "zmq", "socket", "ssl"} or name.endswith(".lazy_trio.trio")
        ]
    )


def _may_do_io(path: Path) -> bool:
    module = path.relative_to(ROOT / "blockstore").with_suffix("")
    is_driver = module.name.endswith("_driver") or module.as_posix() in IO_MODULES
    return is_driver or module.parts[0] in TRIO_LAYERS or show(path) in FACADES


def test_the_command_uses_only_the_public_api_and_the_daemons() -> None:
    assert_no_offenders(
        [
            f"{show(path)}:{line}: imports {name}"
            for path in COMMAND
            for line, name in imported(path)
            if name.split(".")[0] == "blockstore" and not _command_may_import(name)
        ]
    )


def _command_may_import(name: str) -> bool:
    layer = layer_of(name).split(".")[0]
    is_name_of_api = layer not in LAYERS and not (ROOT / "blockstore" / f"{layer}.py").exists()
    return is_name_of_api or layer in COMMAND_IMPORTS


def test_the_folder_of_the_command_is_not_a_package() -> None:
    assert not (ROOT / "cli" / "__init__.py").exists()  # else it would be imported as cli.blockstore_cli


def test_layers_picture_is_current() -> None:
    from tests.support.layers_picture import PICTURE, draw

    assert PICTURE.read_text() == draw(), "run `python -m tests.support.layers_picture`"
