"""Emulates the system in EMULATED_SYSTEM, `macos` or `musl`, in every Python with this folder on its path.

It removes what that system lacks, and builds Apple's calls from those of Linux. Only `portability.py` sees
another `sys.platform`, because trio would need kqueue. Syncs and modules are appended to EMULATION_LOG.
"""

import atexit
import ctypes
import errno
import fcntl
import importlib
import mmap
import os
import resource
import socket
import struct
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

LINUX = SimpleNamespace(**vars(os))
LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.strdup.restype = ctypes.c_void_p
F_FULLFSYNC, F_PUNCHHOLE = 51, 99
MISSING_ON_MACOS = {
    os: """fdatasync posix_fadvise posix_fallocate POSIX_FADV_DONTNEED POSIX_FADV_WILLNEED listxattr getxattr
        setxattr removexattr sched_getaffinity sched_setaffinity O_PATH O_DIRECT O_TMPFILE O_NOATIME
        RWF_NOWAIT memfd_create eventfd pipe2 splice copy_file_range getresuid getresgid""",
    socket: "SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK MSG_MORE SOCK_NONBLOCK",
    fcntl: "F_OFD_SETLK F_OFD_GETLK F_SETPIPE_SZ F_GETPIPE_SZ",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    time: "CLOCK_BOOTTIME",
}


def log(*lines):
    os.write(LOG, "".join(f"{line}\n" for line in lines).encode())


def replace_c_library(**functions):
    class Library(ctypes.CDLL):
        def __new__(cls, name, *_args, **_options):
            return super().__new__(cls) if name else SimpleNamespace(**functions)

    ctypes.CDLL = Library


def call_xattr(function, file, *args):
    *args, options = args
    assert options == (0 if isinstance(file, int) else 1)
    try:
        return function({"path": file, "follow_symlinks": not options}, *args) or 0
    except OSError as error:
        ctypes.set_errno(error.errno)
        return -1


def fill(into, size, value):
    if into is not None:
        assert len(value) <= size.value
        into[: len(value)] = value
    return len(value)


def listxattr(file, into, size):
    names = (os.fsencode(name[5:]) + b"\0" for name in LINUX.listxattr(**file) if name.startswith("user."))
    return fill(into, size, b"".join(names))


def getxattr(file, name, into, size, position):
    return fill(into, size, LINUX.getxattr(**file, attribute=b"user." + name)[position:])


def setxattr(file, name, value, size, position):
    LINUX.setxattr(**file, attribute=b"user." + name, value=value[position : size.value])


def removexattr(file, name):
    LINUX.removexattr(**file, attribute=b"user." + name)


def acl_get_link_np(path, kind):
    """Return the text of the file NAME.acl in the working directory as the ACL of every file called NAME."""
    assert kind == 0x100
    text = Path(f"{os.path.basename(os.fsdecode(path))}.acl")
    if os.path.lexists(path) and os.path.exists(text):
        return LIBC.strdup(text.read_bytes())
    ctypes.set_errno(errno.ENOENT)
    return None


def control_file(fd, command, argument=0, original=fcntl.fcntl):
    if command == F_FULLFSYNC:
        log("full sync")
        return LINUX.fsync(fd)
    if command == F_PUNCHHOLE:
        return LIBC.fallocate64(fd, 3, *map(ctypes.c_int64, struct.unpack("8xqq", argument)))
    return original(fd, command, argument)


def get_socket_option(sock, level, option, *size, original=socket.socket.getsockopt):
    if sock.family == socket.AF_UNIX and level == 0:
        pid, uid, _ = struct.unpack("3i", original(sock, socket.SOL_SOCKET, 17, 12))
        return {1: struct.pack("II68x", 0, uid), 2: pid}[option]
    if (level, option) == (socket.SOL_SOCKET, 0x1024):
        return struct.unpack("i", fcntl.ioctl(sock, 0x5411, bytes(4)))[0]
    return original(sock, level, option, *size)


def check_path(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(
        ("/proc/", "/sys/", "\0")
    ):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        check_path(arguments[0])
    elif event in ("socket.bind", "socket.connect") and arguments[0].family == socket.AF_UNIX:
        check_path(arguments[1])
        if len(os.fsencode(arguments[1])) > 103:
            raise OSError("AF_UNIX path too long")


def emulate_macos():
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    vars(os).setdefault("pidfd_open", partial(LIBC.syscall, 434))  # for trio, which still sees Linux
    for module, names in MISSING_ON_MACOS.items():
        for name in names.split():
            vars(module).pop(name, None)
        if hasattr(module, "__all__"):
            module.__all__ = [name for name in module.__all__ if hasattr(module, name)]
    xattrs = (listxattr, getxattr, setxattr, removexattr)
    replace_c_library(
        acl_get_link_np=acl_get_link_np,
        acl_to_text=lambda acl, _length: LIBC.strdup(acl),
        acl_free=LIBC.free,
        fsync_volume_np=lambda fd, flags: LIBC.syncfs(fd) if flags == 3 else errno.EINVAL,
        **{prefix + call.__name__: partial(call_xattr, call) for call in xattrs for prefix in ("", "f")},
    )
    fcntl.F_FULLFSYNC, fcntl.fcntl, socket.socket.getsockopt = F_FULLFSYNC, control_file, get_socket_option
    os.fsync = os.sync = lambda *_: log("weak sync")
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    sys.addaudithook(audit)
    sys.modules["pyeclib"] = None
    importlib.import_module("blockstore")
    sys.platform = "darwin"
    portability = importlib.import_module("blockstore.portability")
    portability.sys, sys.platform = SimpleNamespace(platform="darwin"), "linux"


def emulate_musl():
    """Keep only the functions of musl 1.2.4 that blockstore uses."""
    vars(os).pop("RWF_NOWAIT", None)
    names = ("fallocate", "syncfs", "memfd_create", "mount", "umount2", "syscall")
    replace_c_library(**{name: getattr(LIBC, name) for name in names})


LOG = os.open(os.environ.get("EMULATION_LOG", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
{"macos": emulate_macos, "musl": emulate_musl}[os.environ["EMULATED_SYSTEM"]]()
log("emulating")
atexit.register(lambda: log(*(name for name in list(sys.modules) if name.startswith("blockstore"))))
