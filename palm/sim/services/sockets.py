"""Replacement sockets for user code, which connect to simulated services. Using the network for anything other than a
simulated service raises an error.

Client libraries run unchanged on the replacement sockets, so a test exercises each library's own timeouts, retries and
exceptions.
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import select
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from math import ceil
from typing import Any, Protocol, Self

from palm.errors import HarnessError
from palm.sim.kernel import FOREVER, NANOSECONDS, Kernel
from palm.sim.services.advice import no_service_at
from palm.sim.services.connection import Connection, current_machine, os_error
from palm.sim.services.cuts import Handshake
from palm.sim.services.service import LOOPBACK, Directory, Service, directory_of
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.refusals import SOCKET
from palm.sim.user_code.unsupported.refused_calls import refusal

real_poll = select.poll
_numbers = count(1 << 24)  # far above any real descriptor
_by_number: weakref.WeakValueDictionary[int, Selectable] = weakref.WeakValueDictionary()

_SIMULATED_TCP = 253
"""The protocol number, reserved for experiments, with which `getaddrinfo` marks a simulated service for the test's own
code. The test may also use real sockets, and `socket()` has no other way to tell them apart.
"""


class Readable(Protocol):
    """The receiving end of a connection. It calls `on_readable` when data arrives or the connection ends."""

    kernel: Kernel
    on_readable: Callable[[], None] | None

    @property
    def is_readable(self) -> bool: ...


class Selectable(Protocol):
    @property
    def connection(self) -> Readable: ...


def register(descriptor: int, selectable: Selectable) -> None:
    """Let user code wait for a descriptor with `select` and `poll`, in simulated time."""
    _by_number[descriptor] = selectable


def install(patches: Patches) -> None:
    """Patch the `socket` and `select` modules with simulated sockets, name resolution and polling."""
    patches.set(socket.socket, "__new__", staticmethod(_new(socket.socket.__new__)))
    patches.wrap(socket, "getaddrinfo", _getaddrinfo)
    patches.wrap(socket, "gethostbyname", _gethostbyname)
    patches.wrap(select, "select", _select)
    patches.wrap(select, "poll", _poll)


def resolve(host: Any, port: Any) -> list[tuple[Any, ...]]:
    """Return the address of a simulated service in the format of `getaddrinfo`, and raise an error for any other
    host.
    """
    name, number = os.fsdecode(host or LOOPBACK), int(port or 0)
    directory = _directory()
    if directory is not None:
        directory.reach(name, number)
        address = directory.address_of(name)
        if any(address == at and number in (0, on) for at, on in directory.services):
            return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, number))]
    raise _refused(no_service_at(name, number, directory))


async def connect(host: Any, port: Any) -> SimSocket:
    """Return a socket that is connected to a simulated service."""
    connected = SimSocket()
    await connected.connect_async((host, port))
    return connected


class SimSocket:
    """A simulated socket, which implements the subset of `socket.socket` that TCP clients use."""

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP

    def __init__(self) -> None:
        self._connection: Connection | None = None
        self._peer = (LOOPBACK, 0)
        self._timeout_s = socket.getdefaulttimeout()
        self._number = next(_numbers)
        self._is_closed = False
        self._files = 0
        register(self._number, self)

    @property
    def connection(self) -> Connection:
        if self._connection is None:
            raise os_error(errno.EBADF if self._is_closed else errno.ENOTCONN)
        return self._connection

    def connect(self, address: tuple[Any, ...]) -> None:
        service = self._choose_peer(address)
        is_blocking = self._timeout_s != 0  # otherwise only the requests wait for a partition to end
        if is_blocking and not wait_readable([Handshake(service, current_machine())], self._timeout_s):
            raise TimeoutError("timed out")
        self._connection = Connection(service)

    async def connect_async(self, address: tuple[Any, ...]) -> None:
        service = self._choose_peer(address)
        handshake = Handshake(service, current_machine())
        if not handshake.is_readable:
            arrived = asyncio.Event()
            handshake.on_readable = arrived.set
            await arrived.wait()
        self._connection = Connection(service)

    def _choose_peer(self, address: tuple[Any, ...]) -> Service:
        directory = _directory() or _directory_of_test()
        host, port = os.fsdecode(address[0]), int(address[1])
        service = None if directory is None else directory.reach(host, port)
        if directory is None or service is None:
            raise _refused(no_service_at(host if directory is None else directory.name_of(host), port, directory))
        self._peer = directory.address_of(host), port
        return service

    def connect_ex(self, address: tuple[Any, ...]) -> int:
        try:
            self.connect(address)
        except TimeoutError:
            return errno.EAGAIN
        except OSError as error:
            return error.errno or errno.ECONNREFUSED
        return 0

    def send(self, data: Any, flags: int = 0) -> int:
        sent = bytes(data)
        self.connection.send(sent, blocks=True)
        return len(sent)

    def sendall(self, data: Any, flags: int = 0) -> None:
        self.send(data)

    def recv(self, size: int, flags: int = 0) -> bytes:
        connection = self.connection
        if not wait_readable([connection], self._timeout_s):
            if self._timeout_s == 0:
                raise os_error(errno.EAGAIN)
            raise TimeoutError("timed out")
        delay_ns = connection.report_replies()
        if delay_ns and (process := current_process()) is not None:
            process.block(delay_ns)
        if connection.is_reset and not connection.received:
            raise os_error(errno.ECONNRESET)
        data = bytes(connection.received[:size])
        if not flags & socket.MSG_PEEK:
            del connection.received[:size]
        return data

    def recv_into(self, buffer: Any, size: int = 0, flags: int = 0) -> int:
        data = self.recv(size or len(buffer), flags)
        buffer[: len(data)] = data
        return len(data)

    def makefile(self, mode: str = "r", buffering: int | None = None, **text: Any) -> Any:
        self._files += 1
        raw = socket.SocketIO(self, "w" if "w" in mode else "r")  # type: ignore[arg-type]  # it has what SocketIO calls
        if buffering == 0:
            return raw
        buffer = io.BufferedWriter(raw) if "w" in mode else io.BufferedReader(raw)
        return buffer if "b" in mode else io.TextIOWrapper(buffer, **text)

    def close(self) -> None:
        """Close the socket. As with a real socket, the connection stays open until all files from `makefile` are closed
        too.
        """
        self._is_closed = True
        if self._connection is not None and not self._files:
            connection, self._connection = self._connection, None
            connection.close()

    def _decref_socketios(self) -> None:
        self._files -= 1
        if self._is_closed:
            self.close()

    def shutdown(self, how: int) -> None:
        if how != socket.SHUT_WR:
            self.connection.close()

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def setblocking(self, blocks: bool) -> None:
        self._timeout_s = None if blocks else 0.0

    def fileno(self) -> int:
        return -1 if self._is_closed and self._connection is None else self._number

    def getpeername(self) -> tuple[str, int]:
        return self._peer

    def getsockname(self) -> tuple[str, int]:
        return LOOPBACK, 49152

    def getsockopt(self, *option: int) -> int:
        return 0

    def setsockopt(self, *option: object) -> None:
        """Ignore the option."""

    def bind(self, address: object) -> None:
        """Ignore the local address."""

    def listen(self, backlog: int = 0) -> None:
        raise _refused(SOCKET)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()


def wait_readable(connections: Sequence[Readable], timeout_s: float | None) -> bool:
    """Wait in simulated time until one of the connections is readable, and return False if the wait times out."""

    def is_ready() -> bool:
        return any(connection.is_readable for connection in connections)

    if is_ready() or (timeout_s is not None and timeout_s <= 0):
        return is_ready()
    timeout_ns = None if timeout_s is None else ceil(timeout_s * NANOSECONDS)
    process, kernel = current_process(), connections[0].kernel
    if process is not None and process.stacks.can_park:
        wake = process.make_waker()
        for connection in connections:
            connection.on_readable = wake
        timer = None if timeout_ns is None else process.call_after(timeout_ns, wake)
        process.park()
        if timer is not None:
            timer.cancel()
    elif kernel.running:
        raise HarnessError(
            "this code cannot wait for a simulated service: make the request in a function or `on_start`"
        )
    else:
        with outside_user_code():
            kernel.run_until(is_ready, FOREVER if timeout_ns is None else kernel.now + timeout_ns)
    return is_ready()


def _directory() -> Directory | None:
    environment = current_environment()
    return None if environment is None else directory_of(environment.world)


def _directory_of_test() -> Directory | None:
    """Return the simulated services if the caller is the test itself, and not a server or another real thread."""
    directory = directory_of(None) if current_environment() is None else None
    return directory if directory is not None and directory.thread is threading.current_thread() else None


def _is_simulated_wait(files: Iterable[Any]) -> bool:
    if is_sandboxed() or _directory():
        return True
    return any(isinstance(_by_number.get(_number_of(file)), SimSocket) for file in files)


def _number_of(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())


def _refused(reason: str) -> HarnessError:
    environment = current_environment()
    return refusal(reason, None if environment is None else environment.world)


def is_sandboxed() -> bool:
    """Return whether the calling code must use simulated sockets.

    Code that runs during an import may use real sockets, because some modules probe the network, for example for IPv6
    support.
    """
    environment = current_environment()
    return environment is not None and environment.refuses and not is_importing()


def _new(real: Callable[..., Any]) -> Callable[..., Any]:
    def new(
        cls: type, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None, **more: Any
    ) -> Any:
        is_tcp = family in (-1, socket.AF_INET, socket.AF_INET6) and type in (-1, socket.SOCK_STREAM) and fileno is None
        if proto == _SIMULATED_TCP or is_tcp and _directory() is not None:
            return SimSocket()
        if is_sandboxed():
            raise _refused(SOCKET)
        return real(cls)

    return new


def _getaddrinfo(real: Callable[..., Any]) -> Callable[..., Any]:
    def getaddrinfo(host: Any, port: Any, *args: Any, **kwargs: Any) -> Any:
        if is_sandboxed() or _directory():
            return resolve(host, port)
        directory = _directory_of_test()
        if (
            directory is not None
            and isinstance(host, str)
            and str(port).isdecimal()
            and directory.reach(host, int(port))
        ):
            return [(socket.AF_INET, socket.SOCK_STREAM, _SIMULATED_TCP, "", (directory.address_of(host), int(port)))]
        return real(host, port, *args, **kwargs)

    return getaddrinfo


def _gethostbyname(real: Callable[[str], str]) -> Callable[[str], Any]:
    def gethostbyname(host: str) -> Any:
        return resolve(host, 0)[0][4][0] if is_sandboxed() or _directory() else real(host)

    return gethostbyname


def _simulated(files: Iterable[Any]) -> list[tuple[Any, Readable]]:
    """Look up the connection of each simulated socket or file descriptor, and return the pairs. Raises an error if one
    of the given files is a real one.
    """
    found = [(file, _by_number.get(_number_of(file))) for file in files]
    if not found or any(sock is None for _, sock in found):
        raise _refused(SOCKET)
    return [(file, sock.connection) for file, sock in found if sock is not None]


def _select(real: Callable[..., Any]) -> Callable[..., Any]:
    def select(readers: Any, writers: Any, errors: Any, timeout: float | None = None, /) -> Any:
        readers, writers = list(readers), list(writers)
        if not _is_simulated_wait([*readers, *writers]):
            return real(readers, writers, errors, timeout)
        watched = _simulated([*readers, *writers])[: len(readers)]
        if not writers:
            wait_readable([connection for _, connection in watched], timeout)
        return [file for file, connection in watched if connection.is_readable], list(writers), []

    return select


def _poll(real: Callable[[], Any]) -> Callable[[], Any]:
    return lambda: _Poll() if is_sandboxed() or _directory() or _directory_of_test() else real()


class _Poll:
    """A simulated `select.poll` object, which connection pools use to detect closed connections."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, file: Any, events: int = select.POLLIN | select.POLLOUT) -> None:
        self._events[_number_of(file)] = events

    modify = register

    def unregister(self, file: Any) -> None:
        del self._events[_number_of(file)]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        if not _is_simulated_wait(self._events):
            real = real_poll()
            for number, events in self._events.items():
                real.register(number, events)
            return list(real.poll(timeout_ms))
        watched = _simulated(self._events) if self._events else []
        if watched and not any(events & select.POLLOUT for events in self._events.values()):
            timeout_s = None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000
            wait_readable([connection for _, connection in watched], timeout_s)
        ready = [
            (number, self._events[number] & (select.POLLOUT | select.POLLIN * connection.is_readable))
            for number, connection in watched
        ]
        return [(number, events) for number, events in ready if events]
