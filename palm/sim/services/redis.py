"""A simulated Redis server. fakeredis executes the commands, and this module adds the wire protocol."""

from __future__ import annotations

import reprlib
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import fakeredis
from fakeredis._helpers import SimpleError, SimpleString

from palm.sim.services.redis_watch import CorrectedSocket
from palm.sim.services.service import Client, ServiceRequest
from palm.sim.services.service_process import ServiceProcess
from palm.sim.user_code import direct_writes

_MAX_SHOWN_CHARACTERS = 160
_HANDSHAKE = frozenset(b"AUTH CLIENT HELLO SELECT".split())
_READS = frozenset(
    b"""BITCOUNT DBSIZE EXISTS GET GETBIT GETRANGE HEXISTS HGET HGETALL HKEYS HLEN HMGET HSCAN HVALS INFO KEYS LINDEX
    LLEN LPOS LRANGE MGET PFCOUNT PING PTTL SCAN SCARD SDIFF SINTER SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER SSCAN
    STRLEN SUNION TIME TTL TYPE UNWATCH WATCH XLEN XPENDING XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZRANGE ZRANGEBYSCORE
    ZRANK ZREVRANGE ZREVRANK ZSCAN ZSCORE""".split()
)

Command = list[bytes]


class RedisServer:
    """A simulated Redis server, whose keys expire in simulated time. The server accepts any password."""

    def __init__(self, process: ServiceProcess) -> None:
        self.process = process
        with process.entered():  # so that its locks are simulated ones
            self.data = fakeredis.FakeServer()

    def accept(self, client: Client) -> _Session:
        return _Session(self, client)

    def execute(self, database: int, *command: bytes | str | int) -> Any:
        """Run a command at once, and return the reply of RESP2. Unlike `client`, this works with any redis-py."""
        replies: list[Any] = []
        with self.process.entered():
            socket = _open_socket(self.data, database, replies.append)
            socket._process_command([word if isinstance(word, bytes) else str(word).encode() for word in command])
            socket.close()
        [reply] = replies
        if isinstance(reply, SimpleError):
            raise reply
        return reply.value if isinstance(reply, SimpleString) else reply

    def client(self, **options: Any) -> Any:
        """Return a `redis.Redis` client with which a test can inspect or prepare the server's data.

        This client's commands take no simulated time, and are not affected by injected faults.
        """
        # fakeredis caches the class below forever, so only the client's data may keep the simulation in memory.
        vars(self.data)["_palm_process"] = self.process
        process = weakref.proxy(self.process)

        class Connection(fakeredis.FakeRedisConnection):
            def _connect(self) -> Any:
                socket = super()._connect()
                socket.__class__ = CorrectedSocket  # fakeredis has no option for the class
                return socket

            def send_packed_command(self, command: Any, *args: Any, **kwargs: Any) -> None:
                names = {words[0].upper() for words in iter(partial(_pop_command, bytearray().join(command)), None)}
                if names.difference(_READS, _HANDSHAKE):
                    direct_writes.note()
                with process.entered():
                    super().send_packed_command(command, *args, **kwargs)  # type: ignore[no-untyped-call]  # redis-py's

        return fakeredis.FakeRedis(server=self.data, connection_class=Connection, **options)


class _Session:
    """Parses and runs the Redis commands of one connection. Implements `palm.sim.services.service.Session`.

    Commands that the client sends in one write, such as a pipeline, count as one request.
    """

    def __init__(self, server: RedisServer, client: Client) -> None:
        self._server = server
        self._client = client
        self._unparsed = bytearray()
        self._requests: deque[list[Command]] = deque()
        self._replies: list[Any] | None = None
        """The replies collected for the request that is being executed, or None between requests."""
        self._is_closed = False
        with server.process.entered():
            self._socket = _open_socket(server.data, 0, self._on_response)

    def parse(self, data: bytes) -> ServiceRequest | None:
        self._unparsed += data
        commands = list(iter(partial(_pop_command, self._unparsed), None))
        if not commands:
            return None
        shown = [command for command in commands if command[0].upper() not in _HANDSHAKE]
        description = _shorten("; ".join(" ".join(map(_format_argument, command[:12])) for command in shown[:12]))
        writes = any(command[0].upper() not in _READS for command in shown)
        return ServiceRequest(description, writes, partial(self._execute, commands), stored=_stored_by(shown))

    def close(self) -> None:
        self._is_closed = True
        if not self._requests:
            self._socket.close()
        else:
            self._server.process.start_thread(self._unblock)

    def _execute(self, commands: list[Command]) -> None:
        self._requests.append(commands)
        if len(self._requests) == 1:
            self._server.process.start_thread(self._run)

    def _run(self) -> None:
        while self._requests:
            replies = self._replies = []
            for command in self._requests[0]:
                if self._socket._server is not None:
                    self._run_command(command)
            self._replies = None
            self._requests.popleft()
            self._client.reply(b"".join(map(self._encode, replies)), _shorten(_outcome(replies[-1] if replies else [])))
        if self._is_closed and self._socket._server is not None:
            self._socket.close()

    def _run_command(self, command: Command) -> None:
        arguments = [argument.upper() for argument in command]
        if arguments[0] == b"AUTH":
            self._on_response(SimpleString(b"OK"))
            return
        if arguments[0] == b"HELLO" and b"AUTH" in arguments:
            command = command[: arguments.index(b"AUTH")] + command[arguments.index(b"AUTH") + 3 :]
        self._socket._process_command(command)

    def _unblock(self) -> None:
        """Abort a disconnected client's blocking command, such as BLPOP, so that the command does not consume the next
        item of a list or stream.
        """
        with self._server.data.lock:
            if self._socket._blocked:
                self._socket._unblock_reason = b"timeout"
                self._socket._db.condition.notify_all()

    def _on_response(self, response: Any) -> None:
        if self._replies is None:
            self._client.reply(self._encode(response))  # a message for a subscriber
        else:
            self._replies.append(response)

    def _encode(self, value: Any) -> bytes:
        is_resp3 = self._socket._client_info.protocol_version == 3
        match value:
            case None:
                return b"_\r\n" if is_resp3 else b"$-1\r\n"
            case SimpleString():
                return b"+%s\r\n" % value.value
            case SimpleError():
                return b"-%s\r\n" % " ".join(value.value.splitlines()).encode()
            case int():
                return b":%d\r\n" % value
            case float() if is_resp3:
                return b",%r\r\n" % value
            case dict():
                head = b"%%%d\r\n" % len(value) if is_resp3 else b"*%d\r\n" % (2 * len(value))
                return head + b"".join(self._encode(part) for item in value.items() for part in item)
            case list() | tuple() | set():
                return b"*%d\r\n" % len(value) + b"".join(map(self._encode, value))
        data = value if isinstance(value, bytes) else str(value).encode()
        return b"$%d\r\n%s\r\n" % (len(data), data)


def _open_socket(data: fakeredis.FakeServer, database: int, on_response: Callable[[Any], None]) -> Any:
    socket = cast(Any, CorrectedSocket(data, db=database, client_class=fakeredis.FakeRedis, lua_modules=None))
    socket.put_response = on_response
    socket._decode_result = lambda result: result
    return socket


def _pop_command(buffer: bytearray) -> Command | None:
    """Remove and return the first command in the buffer, or return None if that command is not complete yet."""
    end = buffer.find(b"\r\n")
    if end < 0:
        return None
    if not buffer.startswith(b"*"):  # an inline command, or another protocol, which gets "unknown command"
        arguments = bytes(buffer[:end]).split() or [b""]
        del buffer[: end + 2]
        return arguments
    spans = []
    for _ in range(int(buffer[1:end])):
        start, end = end + 2, buffer.find(b"\r\n", end + 2)
        if end < 0:
            return None
        start, end = end + 2, end + 2 + int(buffer[start + 1 : end])
        if len(buffer) < end + 2:
            return None
        spans.append((start, end))
    arguments = [bytes(buffer[start:stop]) for start, stop in spans]
    del buffer[: end + 2]
    return arguments or [b""]


def _stored_by(commands: list[Command]) -> int | None:
    """Hash the keys and values of commands that only store values. Expiry times are left out, as they have jitter."""
    stored = []
    for name, *arguments in commands:
        match name.upper():
            case b"SET" | b"SETNX":
                stored += arguments[:2]
            case b"SETEX" | b"PSETEX":
                stored += arguments[::2]
            case b"MSET" | b"HSET" | b"HMSET":
                stored += arguments
            case b"EXPIRE" | b"PEXPIRE" | b"MULTI" | b"EXEC":
                pass
            case _:
                return None
    return hash(tuple(stored)) if stored else None


def _format_argument(argument: bytes) -> str:
    text = argument[:_MAX_SHOWN_CHARACTERS].decode(errors="replace")
    return text if text and text.isprintable() else repr(argument[:20])


def _outcome(reply: Any) -> str:
    match reply:
        case None:
            return "nil"
        case SimpleString():
            return _format_argument(reply.value)
        case SimpleError():
            return str(reply.value)
        case bytes():
            return _format_argument(reply)
        case list():
            return f"[{', '.join(map(_outcome, reply[:12]))}]"
    return reprlib.repr(reply)


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_SHOWN_CHARACTERS else text[:_MAX_SHOWN_CHARACTERS] + "..."
