"""Class labels that come from a file's directory or from an object's metadata."""

from __future__ import annotations

from collections.abc import Sequence
from unicodedata import normalize

from blockstore.datasets.sample_names import SampleNames
from blockstore.errors import InvalidRequest

_METADATA = "metadata:"
DIRECTORY_RULES = ("directory", "directory:top", "directory:parent")


class LabelReader:
    """A function from the name of a file to the name of its class."""

    def __init__(self, labels: str, files: SampleNames, root: str) -> None:
        """`root` is the dataset's prefix up to its last slash."""
        is_metadata = isinstance(labels, str) and labels.startswith(_METADATA) and labels != _METADATA
        if not is_metadata and labels not in DIRECTORY_RULES:
            raise InvalidRequest(
                "labels must be 'directory', 'directory:top', 'directory:parent' or 'metadata:KEY', "
                f"not {labels!r}."
            )
        self._key = labels.removeprefix(_METADATA) if is_metadata else None
        self._rule, self._files, self._root = labels, files, root
        self._examples: dict[bool, str] = {}  # One file below a subdirectory of the root, and one in it.

    def __call__(self, name: str) -> str:
        if self._key is None:
            if directory := self._find_directory(name):
                return normalize("NFC", directory)
            problem = "it is not in a directory"
        elif (value := self._files.find_object(name).metadata.get(self._key)) is not None:
            return normalize("NFC", value)
        else:
            problem = f"its metadata has no key {self._key!r}"
        raise _no_label(name, problem)

    def _find_directory(self, name: str) -> str:
        directories = name[len(self._root) :].split("/")[:-1]
        self._examples.setdefault(bool(directories), name)
        if len(self._examples) == 2:
            raise _no_label(self._examples[False], "it is outside the class directories")
        if not directories:
            return self._root[:-1].rpartition("/")[2]
        top, parent = directories[0], directories[-1]
        if self._rule == "directory" and top != parent:
            raise InvalidRequest(
                f"The class of {name!r} is ambiguous. Pass labels='directory:top' for {top!r}, as in "
                f"ImageFolder, or labels='directory:parent' for {parent!r}, or set prefix to the directory "
                "that contains the classes, with a final slash."
            )
        return top if self._rule == "directory:top" else parent


def _no_label(name: str, problem: str) -> InvalidRequest:
    return InvalidRequest(
        f"{name!r} has no label, because {problem}. Use prefix, extensions or group to select only "
        "labeled files."
    )


def check_classes(classes: Sequence[str]) -> None:
    """Raise InvalidRequest unless `classes` is a list of distinct strings."""
    is_list = isinstance(classes, list | tuple) and all(isinstance(name, str) for name in classes)
    if not is_list or len({normalize("NFC", name) for name in classes}) != len(classes):
        raise InvalidRequest("classes must be a list of distinct strings.")
