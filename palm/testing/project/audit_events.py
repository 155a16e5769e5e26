"""Tells what Python's audit events mean for the world outside this process.

The sandbox protects only the code of simulated processes. An audit hook also covers imports and real threads.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from palm.sim.user_code.filesystem.files import path_in_folder

NETWORK_EVENTS = {
    **{f"socket.{name}": 1 for name in ("bind", "connect", "sendto", "sendmsg")},
    **{f"socket.{name}": 0 for name in ("getaddrinfo", "gethostbyname", "gethostbyaddr", "getnameinfo")},
}
"""For each event, the position of the address."""
_OS_PROCESS_CALLS = "system", "exec", "fork", "forkpty", "posix_spawn", "spawn", "kill", "killpg"
_PROCESS_EVENTS = {"subprocess.Popen", *(f"os.{name}" for name in _OS_PROCESS_CALLS)}
_FILE_EVENTS: dict[str, tuple[tuple[int, int | None], ...]] = {
    "open": ((0, None),),
    "os.chmod": ((0, 2),),
    "os.chown": ((0, 3),),
    "os.link": ((0, 2), (1, 3)),
    "os.mkdir": ((0, 2),),
    "os.remove": ((0, 1),),
    "os.removexattr": ((0, None),),
    "os.rename": ((0, 2), (1, 3)),
    "os.rmdir": ((0, 1),),
    "os.setxattr": ((0, None),),
    "os.symlink": ((1, 2),),
    "os.truncate": ((0, None),),
    "os.utime": ((0, 3),),
}
"""For each event, the positions of the paths that it changes, and of their `dir_fd`."""
EVENTS = frozenset({*NETWORK_EVENTS, *_PROCESS_EVENTS, *_FILE_EVENTS, "sqlite3.connect"})
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_HARMLESS_PATH = re.compile(r"/dev/(null|tty|stdout|stderr)$|.*/__pycache__(/|$)")


def listen(on_event: Callable[[str, tuple[Any, ...]], None]) -> None:
    """Pass the `EVENTS` to `on_event`, for the rest of the process."""
    # Even `id` raises an event, and Python takes much longer to call a hook that is a method than a plain function.
    sys.addaudithook(lambda event, arguments: on_event(event, arguments) if event in EVENTS else None)


def affects_other_process(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether an event starts a process, or sends a signal to another."""
    if event == "os.kill":
        # Signal 0 only asks whether the process exists.
        return arguments[0] != os.getpid() and bool(arguments[1])
    return event in _PROCESS_EVENTS


def changed_paths(event: str, arguments: tuple[Any, ...]) -> list[str]:
    """Return the files and folders that an event is about to create, change or remove."""
    if event == "open" and not arguments[2] & _WRITE_FLAGS:
        return []
    if event == "os.mkdir" and os.path.isdir(arguments[0]):
        return []
    paths = []
    for position, folder_position in _FILE_EVENTS.get(event, ()):
        path, folder = arguments[position], None if folder_position is None else arguments[folder_position]
        # An integer is a file descriptor, whose path had an event when it was opened.
        if not isinstance(path, int):
            paths.append(os.fsdecode(path) if folder in (None, -1) else path_in_folder(folder, path))
    return paths


def follows_links(event: str) -> bool:
    return event not in ("os.remove", "os.rename")


def real_path(path: str | Path, *, follows_link: bool) -> str:
    parent, name = os.path.split(path)
    return os.path.realpath(path) if follows_link else os.path.join(os.path.realpath(parent), name)


def is_harmless(path: str | Path) -> bool:
    """Whether a path is a terminal, the null device or Python's bytecode."""
    return bool(_HARMLESS_PATH.match(os.path.abspath(path)))
