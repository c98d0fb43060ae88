"""Reading and writing files that hold secrets and must be accessible only to their owner.

The mode is checked on the open descriptor, so the file that is checked is the file that is read.
"""

from __future__ import annotations

import os
import secrets
import shlex
import stat

from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.ids import MiB
from blockstore.portability import sync_file
from blockstore.runtime.file_creation import create_file

SECRET_FILE_BYTES_MAX = 1 * MiB
"""A credential bundle is about 3 KiB. A much larger file is the wrong one and is not loaded."""


def read_secret_file(path: str, description: str, *, allows_group: bool = False) -> bytes:
    """Return the content of a secret file, which error messages call `description`.

    With `allows_group`, the file's group may read it.

    Raises:
        PermissionDenied: This user cannot read the file, or other users can access it.
        InvalidRequest: The file is missing, unreadable, too large or not a regular file.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # do not block on a FIFO
    except FileNotFoundError as error:
        raise InvalidRequest(f"The {description} {path!r} does not exist.") from error
    except PermissionError as error:
        raise PermissionDenied(
            f"This user does not have permission to read the {description} {path!r}."
        ) from error
    except OSError as error:
        raise InvalidRequest(f"Cannot read the {description} {path!r}: {error.strerror}.") from error
    except ValueError as error:
        # it contains a NUL byte
        raise InvalidRequest(f"{path!r} is not a valid path for the {description}.") from error
    try:
        mode = os.fstat(fd).st_mode
        if not stat.S_ISREG(mode):
            raise InvalidRequest(f"The {description} {path!r} is not a regular file.")
        if mode & (0o027 if allows_group else 0o077):
            raise PermissionDenied(
                f"The {description} {path!r} contains a secret but is accessible to other users."
            ).with_remedy(f"Run `chmod 600 {shlex.quote(path)}`.")
        with open(fd, "rb", closefd=False) as file:
            content = file.read(SECRET_FILE_BYTES_MAX + 1)
    finally:
        os.close(fd)
    if len(content) > SECRET_FILE_BYTES_MAX:
        raise InvalidRequest(f"The {description} {path!r} is too large. Check that it is the right file.")
    return content


def write_secret_file(path: str, content: bytes, description: str) -> None:
    """Write `content` to `path` atomically and durably, with mode 0600."""
    directory_name, name = os.path.split(path)
    try:
        temporary = os.path.join(directory_name, f".{name}.{secrets.token_hex(8)}")
        fd = create_file(temporary)
        try:
            with open(fd, "wb") as file:
                file.write(content)
                file.flush()
                sync_file(fd)
            os.replace(temporary, path)
        except BaseException:
            os.unlink(temporary)
            raise
        directory = os.open(directory_name or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_file(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise InvalidRequest(f"Cannot write the {description} {path!r}: {error.strerror}.") from error
