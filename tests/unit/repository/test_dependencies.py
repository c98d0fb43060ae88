"""Every module that `make test` imports is provided by what `make test` installs.

A working copy usually has more packages, such as those of `make docs`, which hide a missing declaration.
"""

import ast
import sys
import tomllib
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OWN_PACKAGES = {"benchmarks", "blockstore", "blockstore_cli", "chaos", "docs", "tests"}


def installed_with(requirements):
    """Return the names of the distributions that pip installs for these requirements."""
    seen, pending = set(), [(text, "") for text in requirements]
    while pending:
        text, parent_extra = pending.pop()
        requirement = Requirement(text)
        if requirement.marker and not requirement.marker.evaluate({"extra": parent_extra}):
            continue
        name = canonicalize_name(requirement.name)
        for extra in {"", *requirement.extras}:
            if (name, extra) not in seen:
                seen.add((name, extra))
                pending += [(dependency, extra) for dependency in metadata.requires(name) or []]
    return {name for name, _ in seen}


def module_path(name):
    stem = ROOT / ("cli" if name.startswith("blockstore_cli") else "") / name.replace(".", "/")
    return next((path for path in (stem.with_suffix(".py"), stem / "__init__.py") if path.is_file()), None)


def unconditional_imports(path):
    for statement in ast.parse(path.read_text()).body:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.module:
            yield from (statement.module, *(f"{statement.module}.{alias.name}" for alias in statement.names))
        elif isinstance(statement, ast.Assign | ast.Expr) and "importorskip(" in ast.unparse(statement):
            return


def third_party_imports(paths):
    """Map each third-party package that these files import, also through our own modules, to an importer."""
    importers, seen, pending = {}, set(paths), list(paths)
    while pending:
        path = pending.pop()
        for name in unconditional_imports(path):
            package = name.partition(".")[0]
            if package not in OWN_PACKAGES | sys.stdlib_module_names:
                importers[package] = str(path.relative_to(ROOT))
            elif package in OWN_PACKAGES and (imported := module_path(name)) and imported not in seen:
                seen.add(imported)
                pending.append(imported)
    return importers


def test_collected_tests_import_only_what_the_dev_extra_installs():
    installed = installed_with([*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"]])
    providers = metadata.packages_distributions()
    importers = third_party_imports([*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("tests/**/conftest.py")])
    assert {"pytest", "trio", "grpc"} <= importers.keys()
    undeclared = {
        package: importer
        for package, importer in importers.items()
        if not installed & {canonicalize_name(name) for name in providers.get(package, [])}
    }
    assert undeclared == {}
