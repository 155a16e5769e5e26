"""File access in the simulator.

User code works with real files, but each change to a file is reported to the simulator as a side effect. A fault can be
injected before or after each side effect. Killing a simulated process loses the data that the process has not flushed.

A write is reported only when the data leaves Python's buffer. Until then, killing the process would lose the data. When
a simulated process dies, its file descriptors are redirected to the null device. Redirecting the descriptors discards
buffered data and releases the process's file locks.
"""

from __future__ import annotations

import builtins
import fcntl
import io
import os
import shutil
import stat
import sys
import traceback
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from palm.sim.user_code import direct_writes, effects
from palm.sim.user_code.concurrency.locks import RLock
from palm.sim.user_code.effects import Process, current_process
from palm.sim.user_code.environment import Environment, current_environment, outside_user_code, thread
from palm.sim.user_code.filesystem import file_backups
from palm.sim.user_code.filesystem.reads import FileReads
from palm.sim.user_code.filesystem.run_folder import name_in_run_folder
from palm.sim.user_code.patching.patches import Patches, in_user_code
from palm.sim.user_code.unsupported.real_io import RealIO

LOCK_POLL_INTERVAL_NS = 5_000_000
MAX_RETIRED_DESCRIPTORS = 128
_MAX_SHOWN_BYTES = 60
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_PATH_OPERATIONS = {
    "remove": (0,), "unlink": (0,), "rmdir": (0,), "mkdir": (0,), "truncate": (0,),
    "rename": (0, 1), "replace": (0, 1), "link": (1,), "symlink": (1,),
}  # fmt: skip
"""The functions of the `os` module that change files. For each function, the table gives the positions of the arguments
that are paths of changed files.
"""


class _Descriptor(NamedTuple):
    """An open file of a simulated process. `file` is the file object that owns the descriptor, if there is one."""

    process: Process
    name: str
    inode: tuple[int, int]
    file: weakref.ref[Any] | None
    is_owned: bool
    """Whether the descriptor must be closed when the process ends. The value is False for a read-only file. The
    simulator tracks such a file only if the process has locked the file.
    """


_descriptors: dict[int, _Descriptor] = {}
"""The open files of all simulated processes, by descriptor number. A file may have been closed since it was added, so
check each entry with `_is_open`.
"""
_retired: deque[tuple[int, tuple[int, int]]] = deque()


def install(patches: Patches) -> None:
    """Patch the standard library functions that change or lock files."""
    patches.wrap(io, "open", _open)
    patches.set(builtins, "open", io.open)
    patches.wrap(os, "open", _os_open)
    patches.wrap(os, "close", _os_close)
    patches.wrap(os, "write", _os_write)
    patches.simulate(os, "fsync", lambda environment, fd: None)  # power failures are not simulated
    patches.wrap(os, "utime", _utime)
    patches.wrap(os.path, "expanduser", _expanduser)
    patches.set(shutil, "_USE_CP_SENDFILE", False)  # copy with writes that are reported
    for name, changed in _PATH_OPERATIONS.items():
        patches.wrap(os, name, partial(_path_operation, name, changed))
    # POSIX record locks never conflict within one real process, so `lockf` locks the whole file as `flock` does.
    patches.set(fcntl, "lockf", _lock(fcntl.lockf, fcntl.flock))
    patches.wrap(fcntl, "flock", lambda real: _lock(real, real))


def prepare_change(path: Any, *, follows_links: bool = True) -> str:
    """Back up a file that user code is about to change, so that the file can be restored after the simulation.

    Returns:
        The name under which the file appears in reports.
    """
    name = os.fsdecode(path)
    absolute = os.path.abspath(name)
    if RealIO.active is not None:
        RealIO.active.simulated_paths.add(os.path.realpath(absolute))
        RealIO.active.versions.watch(absolute)
    if FileReads.active is not None:
        FileReads.active.note_change(absolute)
    if (relative := name_in_run_folder(absolute)) is not None:
        return relative
    is_device = absolute.startswith("/dev/")  # /dev/stdout may be a link to a regular file
    file_backups.before_change(os.path.realpath(absolute) if follows_links and not is_device else absolute)
    return name


def _expanduser(real: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Watch the paths that pandas and pyarrow expand before they pass them to C code."""

    def expanduser(path: Any) -> Any:
        expanded = real(path)
        if RealIO.active is not None and current_process() is not None:
            RealIO.active.versions.watch(os.path.abspath(os.fsdecode(expanded)))
        return expanded

    return expanduser


def _is_path(value: object) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def _open(real: Callable[..., Any]) -> Callable[..., Any]:
    def open(
        file: Any,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        closefd: bool = True,
        opener: Any = None,
    ) -> Any:
        open_it = partial(real, file, mode, buffering, encoding, errors, newline, closefd, opener)
        writes = not set(mode).isdisjoint("wax+")
        if current_environment() is None or _is_opened_by_logging():
            if writes:
                _note_change_by_test(file)
            return open_it()
        if writes and _is_path(file) and opener is None:
            name = prepare_change(file)
            with effects.effect("file", f"open {name} ({mode})", takes_time=True):
                opened = _creating(open_it, file, truncates="w" in mode)
                return _watched(opened, name, buffering, newline)
        opened = open_it()
        if not closefd or not _is_open(opened.fileno()):
            return opened
        name = _descriptors.pop(opened.fileno()).name  # `os.open` has reported it
        return _watched(opened, name, buffering, newline) if writes else opened

    return open


def _is_opened_by_logging() -> bool:
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((name for name in callers if not name.startswith(__package__)), "").startswith("logging")


def _watched(opened: Any, name: str, buffering: int, newline: str | None) -> Any:
    if (process := current_process()) is not None:
        opened = _reporting_writes(opened, name, buffering, newline)
        _register(opened.fileno(), name, process, weakref.ref(opened))
    return opened


def _reporting_writes(opened: Any, name: str, buffering: int, newline: str | None) -> Any:
    if isinstance(opened, io.FileIO):
        # Weak, so that the file still closes as soon as user code drops it.
        vars(opened)["write"] = partial(_write_weakly, name, weakref.ref(opened))
        return opened
    raw = getattr(opened, "buffer", opened).detach()
    raw.write = partial(_write, io.FileIO.write, name, raw)
    raw.truncate = partial(_accepting(io.FileIO.truncate), raw)
    kind = _BufferedRandom if raw.readable() else _BufferedWriter
    buffer = kind(raw, buffering if buffering > 1 else io.DEFAULT_BUFFER_SIZE)
    vars(buffer)["_lock"] = RLock()
    if not isinstance(opened, io.TextIOWrapper):
        return buffer
    io.TextIOWrapper.__init__(opened, buffer, opened.encoding, opened.errors, newline, opened.line_buffering)
    return opened


def _with_lock(base: Any) -> Any:
    """Subclass a buffered file class so that simulated threads use it one at a time.

    Without this extra locking, the buffered file would raise an error if one simulated thread used it while another was
    suspended in the middle of a write.
    """

    def locked(name: str) -> Callable[..., Any]:
        def method(self: Any, *args: Any) -> Any:
            with self._lock:
                return getattr(base, name)(self, *args)

        return method

    return type(base.__name__, (base,), {name: locked(name) for name in ("write", "flush", "close", "seek")})


_BufferedWriter, _BufferedRandom = _with_lock(io.BufferedWriter), _with_lock(io.BufferedRandom)


def _write(real: Callable[[Any, Any], Any], name: str, file: Any, data: Any) -> Any:
    if current_process() is None:
        return real(file, data)
    view = memoryview(data).cast("B")
    preview = f"{bytes(view[:_MAX_SHOWN_BYTES])!r}{'...' if len(view) > _MAX_SHOWN_BYTES else ''}"
    with effects.effect("file", f"write {name} {preview}", takes_time=True):
        return _accepting(real)(file, data)


def _accepting(real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function that changes the file in its first argument, so that the change has the simulated time."""

    def change(path: Any, *args: Any, **kwargs: Any) -> Any:
        result = real(path, *args, **kwargs)
        _record_change(path)
        return result

    return change


def _creating(create: Callable[[], Any], path: Any, *, truncates: bool = False) -> Any:
    """Call a function that opens or makes `path`, and record the change if the file is new or truncated."""
    is_new = not os.path.exists(path)
    result = create()
    if is_new or truncates:
        _record_change(path)
    if is_new:
        _record_folder_change(path)
    return result


def _record_folder_change(entry: Any) -> None:
    """Record that a folder has gained or lost an entry. Folders outside the simulation's own keep the real time."""
    if name_in_run_folder(path := os.path.abspath(os.fsdecode(entry))) is not None:
        _record_change(os.path.dirname(path))


def _note_change_by_test(file: Any) -> None:
    if RealIO.active is not None and thread.test_clocks and current_environment() is None and _is_path(file):
        path = os.path.abspath(os.fsdecode(file))
        if "__pycache__" not in path and not file_backups.is_backup(path):
            direct_writes.note()
            if FileReads.active is not None:
                FileReads.active.note_change_by_test(path)
        for changed in (path, os.path.dirname(path)) if name_in_run_folder(path) is not None else ():
            RealIO.active.versions.note_change_by_test(changed, thread.test_clocks[-1].wall())


def _record_change(file: Any) -> None:
    """Set the modification time of an open file, descriptor or path to the simulated time."""
    file = file.fileno() if hasattr(file, "fileno") else file
    with suppress(OSError):  # only the owner may set a time
        if stat.S_IFMT(os.stat(file).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
            os.utime(file)


def _utime(real: Callable[..., None]) -> Callable[..., None]:
    """Default to the simulated time, and keep the change from being blamed on C code."""

    def utime(path: Any, times: Any = None, **options: Any) -> None:
        if times is None and (environment := current_environment()) is not None:
            options.setdefault("ns", (environment.wall(),) * 2)
        try:
            real(path, times, **options)
        finally:
            if RealIO.active is not None:
                RealIO.active.versions.accept(path)

    return utime


def _write_weakly(name: str, file: weakref.ref[Any], data: Any) -> Any:
    return _write(io.FileIO.write, name, file(), data)


def _os_open(real: Callable[..., int]) -> Callable[..., int]:
    def open(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if current_environment() is None or not flags & _WRITE_FLAGS:
            if flags & _WRITE_FLAGS and dir_fd is None:
                _note_change_by_test(path)
            return real(path, flags, mode, dir_fd=dir_fd)
        # An anonymous temporary file is opened by the name of its directory, which does not change.
        is_named = dir_fd is None and not os.path.isdir(path)
        name = prepare_change(path) if is_named else os.fsdecode(path)
        with effects.effect("file", f"open {name}", takes_time=True):
            open_it = partial(real, path, flags, mode, dir_fd=dir_fd)
            descriptor = _creating(open_it, path, truncates=bool(flags & os.O_TRUNC)) if is_named else open_it()
            if (process := current_process()) is not None:
                _register(descriptor, name, process, None)
        return descriptor

    return open


def _os_close(real: Callable[[int], None]) -> Callable[[int], None]:
    def close(fd: int) -> None:
        _descriptors.pop(fd, None)
        real(fd)

    return close


def _os_write(real: Callable[[int, Any], int]) -> Callable[[int, Any], Any]:
    def write(fd: int, data: Any, /) -> Any:
        if current_environment() is None or not _is_open(fd):
            return real(fd, data)
        return _write(real, _descriptors[fd].name, fd, data)

    return write


def _path_operation(operation_name: str, changed: tuple[int, ...], real: Callable[..., Any]) -> Callable[..., Any]:
    def operation(environment: Environment, *args: Any, **kwargs: Any) -> Any:
        arguments = [*args, *(kwargs[key] for key in ("path", "src", "dst") if key in kwargs)]
        folders = kwargs.get("dir_fd", kwargs.get("src_dir_fd")), kwargs.get("dir_fd", kwargs.get("dst_dir_fd"))
        paths = [
            os.fsdecode(path) if folders[index] is None else path_in_folder(folders[index], path)
            for index, path in enumerate(arguments)
            if index in changed and _is_path(path)
        ]
        names = [prepare_change(path, follows_links=operation_name == "truncate") for path in paths]
        if len(paths) == 2:
            file_backups.before_rename(*map(os.path.abspath, paths))
        with effects.effect("file", f"{operation_name} {' to '.join(names)}", takes_time=True):
            result = real(*args, **kwargs)
            if operation_name in ("mkdir", "truncate"):
                _record_change(paths[0] if paths else arguments[0])
            for path in paths if operation_name != "truncate" else ():
                _record_folder_change(path)
            return result

    def in_test(*args: Any, **kwargs: Any) -> Any:
        for path in args:
            _note_change_by_test(path)
        return real(*args, **kwargs)

    return in_user_code(operation, in_test)


def path_in_folder(folder: Any, path: Any) -> str:
    """Return the full path for `path`, which is relative to the directory file descriptor `folder`. `shutil.rmtree`
    passes paths in this form.
    """
    if sys.platform == "darwin":
        name = os.fsdecode(fcntl.fcntl(folder, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0"))
    else:
        name = os.readlink(f"/proc/self/fd/{folder}")
    return os.path.join(name, os.fsdecode(path))


def _lock(real: Callable[..., Any], flock: Callable[[int, int], None]) -> Callable[..., Any]:
    def lock(file: Any, operation: int, *span: int) -> Any:
        process = current_process()
        if process is None:
            return real(file, operation, *span)
        descriptor = file if isinstance(file, int) else file.fileno()
        if not _is_open(descriptor):  # opened for reading
            _register(descriptor, str(getattr(file, "name", "a file")), process, None, is_owned=False)
        operation_name = "unlock" if operation & fcntl.LOCK_UN else "lock"
        with effects.effect("file", f"{operation_name} {_descriptors[descriptor].name}", takes_time=True):
            while True:
                try:
                    return flock(descriptor, operation | fcntl.LOCK_NB)
                except BlockingIOError:
                    if operation & fcntl.LOCK_NB or not process.stacks.can_park:
                        raise
                process.block(LOCK_POLL_INTERVAL_NS)

    return lock


def _register(
    descriptor: int, name: str, process: Process, file: weakref.ref[Any] | None, *, is_owned: bool = True
) -> None:
    _descriptors[descriptor] = _Descriptor(process, name, _inode(descriptor), file, is_owned)
    process.at_end_once(_close_all)


def _inode(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _is_open(descriptor: int) -> bool:
    known = _descriptors.get(descriptor)
    if known is None:
        return False
    try:
        if known.file is None:
            return known.inode == _inode(descriptor)
        file = known.file()
        return file is not None and not file.closed
    except (OSError, ValueError):  # the descriptor is closed, or the file was detached from its buffer
        return False


def _close_all(process: Process) -> None:
    """Close a process's files and release its locks, as the operating system does when a process exits."""
    with outside_user_code():
        for descriptor, known in list(_descriptors.items()):
            if known.process is process:
                if _is_open(descriptor):
                    _close(descriptor, known)
                _descriptors.pop(descriptor, None)


def _close(descriptor: int, known: _Descriptor) -> None:
    file = None if known.file is None else known.file()
    if not known.is_owned:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return
    if file is None:
        _retire(descriptor)
        return
    if known.process.state.exits_cleanly:
        _quietly(file.flush)
    with io.FileIO(os.devnull, "r+") as null:
        os.dup2(null.fileno(), descriptor, inheritable=False)
    known.process.stacks.at_close(partial(_quietly, file.close))


def _retire(descriptor: int) -> None:
    """Close the file behind a raw descriptor, but keep the descriptor's number reserved.

    A library's finalizer may close the same descriptor again later. If the number had been reused by then, the
    finalizer would close an unrelated file.
    """
    placeholder, other_end = os.pipe()
    os.dup2(placeholder, descriptor, inheritable=False)
    os.close(placeholder)
    os.close(other_end)
    _retired.append((descriptor, _inode(descriptor)))
    if len(_retired) > MAX_RETIRED_DESCRIPTORS:
        oldest, inode = _retired.popleft()
        _quietly(lambda: os.close(oldest) if _inode(oldest) == inode else None)


def _quietly(action: Callable[[], object]) -> None:
    # The disk may be full, or the process may have ended in the middle of a write.
    with suppress(OSError, RuntimeError, ValueError):
        action()
