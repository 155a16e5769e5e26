"""Imitates macOS on Linux by removing Linux-only APIs, in processes with this folder on their PYTHONPATH and their
children.
"""

from __future__ import annotations

import ctypes
import importlib
import io
import os
import re
import sys
from typing import Any

# The list follows typeshed's platform checks. `errno` and similar constants are left to mypy.
LINUX_ONLY = {
    "posix": r"eventfd.*|pipe2|posix_fa.*|sched_(get|set|rr).*|memfd_.*|pidfd_.*|P_PIDFD|getrandom|fdatasync|splice"
    r"|copy_file_range|waitid.*|[gs]etres[ug]id|.+xattr|timerfd_.*|(EFD|MFD|GRND|POSIX_FADV|SPLICE_F|XATTR|RWF|TFD)_.*"
    r"|O_(DIRECT|LARGEFILE|NOATIME|PATH|RSYNC|TMPFILE)|SCHED_(BATCH|IDLE|RESET_ON_FORK)|setns|unshare|CLONE_.*",
    "_signal": r"SIG(CLD|POLL|PWR|RTMAX|RTMIN|STKFLT)|pidfd_send_signal|sigtimedwait|sigwaitinfo",
    "select": r"epoll|EPOLL.*|POLLMSG|POLLRDHUP",
    "_socket": r"SOCK_(CLOEXEC|NONBLOCK)|AF_(ALG|CAN|NETLINK|TIPC|VSOCK)"
    r"|MSG_(CMSG_CLOEXEC|MORE|ERRQUEUE|FASTOPEN)|SO_(BINDTODEVICE|DOMAIN|MARK|PASSCRED|PEERCRED|PRIORITY|PROTOCOL)|SCM_CREDENTIALS"
    r"|TCP_(CONGESTION|CORK|DEFER_ACCEPT|INFO|KEEPIDLE|LINGER2|QUICKACK|SYNCNT|USER_TIMEOUT|WINDOW_CLAMP)",
    "fcntl": r"F_(ADD_SEALS|GET_SEALS|SEAL_.*|GETPIPE_SZ|SETPIPE_SZ|GETSIG|SETSIG|NOTIFY|OFD_.*)|DN_.*",
    "resource": r"prlimit|RUSAGE_THREAD|RLIMIT_(MSGQUEUE|NICE|OFILE|RTPRIO|RTTIME|SIGPENDING)",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
}
LINUX_LIBRARY = {"prctl", "mallopt", "malloc_trim", "eventfd", "epoll_create1", "gettid", "setns", "unshare"}
LINUX_FILES = re.compile(r"/(proc|sys|dev/shm)(/|$)")

for module, names in LINUX_ONLY.items():
    for holder in [importlib.import_module(module), *([os] if module == "posix" else [])]:
        for name in [name for name in vars(holder) if re.fullmatch(names, name)]:
            delattr(holder, name)


class Library(ctypes.CDLL):
    def __getattr__(self, name: str) -> Any:
        if name in LINUX_LIBRARY:
            raise AttributeError(f"dlsym({name}): symbol not found")
        return super().__getattr__(name)


def asked_by_psutil() -> bool:
    """Return whether the caller is psutil, which the tests need and which has its own macOS backend."""
    return str(sys._getframe(2).f_globals.get("__name__")).startswith("psutil")


def without_linux_files(real: Any) -> Any:
    def opened(path: Any, *args: Any, **options: Any) -> Any:
        if isinstance(path, str | os.PathLike) and LINUX_FILES.match(os.fspath(path)) and not asked_by_psutil():
            raise FileNotFoundError(2, "No such file or directory", path)
        return real(path, *args, **options)

    return opened


ctypes.CDLL = Library  # type: ignore[misc] patched for the whole process
io.open = without_linux_files(io.open)
os.open = without_linux_files(os.open)
__builtins__["open"] = io.open
