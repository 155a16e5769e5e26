"""The health probes behind `palm health`. Each server instance on this machine answers probes on a Unix socket, from
its event loop.

Probes do not contact the registry. Instances keep serving during a registry outage. The liveness probe must therefore
not fail during an outage, because that would get a working instance restarted.
"""

from __future__ import annotations

import json
import os
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Callable, NamedTuple

from palm.net.system.temp_folder import folder_for_sockets

if TYPE_CHECKING:
    import asyncio

NAME_CHARACTERS = 32
"""How many characters of the server's name are included in the file name of the health probe socket."""

ID_CHARACTERS = 8
"""How many characters of the instance's id are included in the file name of the health probe socket."""

SOCKET_CHECK_INTERVAL_S = 0.5
"""How often an instance checks that its socket still exists. A probe fails until then, so this is far shorter than the
interval between probes.
"""


class Health(NamedTuple):
    """The result of probing one instance, with a human-readable description."""

    server: str
    is_alive: bool
    is_ready: bool
    text: str
    problem: str = ""
    """Why an instance that answers, and is not draining, is not ready."""


class ProbeState(NamedTuple):
    """A server instance's answer to a health probe. Each field describes one problem, and is empty or false if the
    instance does not have that problem.
    """

    draining: bool = False
    not_ready: str = ""
    """Why the instance is not accepting messages, or cannot be found by new clients."""
    not_alive: str = ""
    """Why the instance must be restarted."""


def _folder() -> str:
    name = f"palm-{os.getuid()}"
    return os.path.join(folder_for_sockets(os.path.join(name, "x" * (NAME_CHARACTERS + 1 + ID_CHARACTERS))), name)


class ProbeServer:
    """Answers health probes for one server instance on a Unix socket. If the socket cannot be created, the instance
    still serves, but `palm health` cannot find it. A socket that has been deleted, as by a cleaner of temporary files,
    is created again.
    """

    def __init__(self, server: str, peer: str, get_state: Callable[[], ProbeState]) -> None:
        self._server = server
        self._peer = peer
        self._get_state = get_state
        self._listening: asyncio.Server | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._is_closed = threading.Event()
        self._created_path = ""
        self._has_warned = False

    @property
    def path(self) -> str:
        """The path of the socket. Raises OSError if no directory is writable."""
        return os.path.join(_folder(), f"{self._server[:NAME_CHARACTERS]}.{self._peer[:ID_CHARACTERS]}")

    async def start(self) -> None:
        import asyncio  # imported late, because `palm health` runs often and does not need it

        await self._listen()
        self._keeper = asyncio.create_task(self._keep_socket(), name="keep the health socket")

    def close(self) -> None:
        self._is_closed.set()
        if self._keeper is not None:
            self._keeper.cancel()
        if self._listening is not None:
            self._listening.close()
        with suppress(OSError):
            os.unlink(self._created_path)

    async def _keep_socket(self) -> None:
        import asyncio

        is_missing = asyncio.Event()
        arguments = asyncio.get_running_loop(), is_missing
        threading.Thread(target=self._watch_path, args=arguments, name="palm-health-socket", daemon=True).start()
        while True:
            await is_missing.wait()
            await self._listen()
            is_missing.clear()

    def _watch_path(self, loop: asyncio.AbstractEventLoop, is_missing: asyncio.Event) -> None:
        """Report a missing socket. Runs in a thread, so that a stalled `TMPDIR` cannot stop the heartbeats."""
        while not self._is_closed.wait(SOCKET_CHECK_INTERVAL_S):
            if not os.path.exists(self._created_path):
                with suppress(RuntimeError):  # the loop has closed meanwhile
                    loop.call_soon_threadsafe(is_missing.set)

    async def _listen(self) -> None:
        import asyncio
        import logging

        from palm.net.system import forks

        if self._listening is not None:
            self._listening.close()  # first, because since Python 3.13 this also deletes the path
        try:
            path = self._created_path = self.path
            os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
            forks.register_addresses(path)
            self._listening = await asyncio.start_unix_server(self._answer, path)
        except OSError as error:
            if not self._has_warned:
                logging.getLogger("palm.server").warning("`palm health` will not find this instance: %s", error)
            self._has_warned = True

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        state = {"server": self._server, "instance": self._peer, **self._get_state()._asdict()}
        with suppress(OSError):
            writer.write(json.dumps(state).encode())
            await writer.drain()
        writer.close()


def check(server: str, timeout_s: float) -> list[Health]:
    """Probe the health of the current user's server instances on this machine. If `server` is empty, the instances of
    all servers are probed.
    """
    results: list[Health] = []
    with suppress(OSError):
        for name in sorted(os.listdir(_folder())):
            if not server or name.startswith(f"{server[:NAME_CHARACTERS]}."):
                health = _probe(name, timeout_s)
                if health is not None and server in ("", health.server):
                    results.append(health)
    return results


def _probe(name: str, timeout_s: float) -> Health | None:
    """Send a health probe to one server instance's socket. Returns None if the instance has exited."""
    path = os.path.join(_folder(), name)
    server, _, short_id = name.partition(".")
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        try:
            connection.connect(path)
            reply = json.loads(b"".join(iter(lambda: connection.recv(4096), b"")))
        except (ConnectionRefusedError, FileNotFoundError):
            with suppress(OSError):
                os.unlink(path)  # left behind by a killed process
            return None
        except (OSError, ValueError):
            return Health(server, False, False, f"{server} {short_id} does not answer within {timeout_s:g} s")
    label = f"{reply['server']} {reply['instance']}"
    if problem := reply.get("not_alive"):
        problem = "; ".join(dict.fromkeys(filter(None, f"{problem}; {reply.get('not_ready', '')}".split("; "))))
        return Health(reply["server"], False, False, f"{label} must be restarted: {problem}", problem)
    if reply["draining"]:
        return Health(reply["server"], False, False, f"{label} is draining, and takes no messages")
    if problem := reply.get("not_ready"):
        return Health(reply["server"], True, False, f"{label} is alive but not ready: {problem}", problem)
    return Health(reply["server"], True, True, f"{label} takes messages")
