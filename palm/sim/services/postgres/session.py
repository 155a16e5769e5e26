"""Groups the bytes from a PostgreSQL client into requests, and describes each request for the timeline."""

from __future__ import annotations

import re
import reprlib
import struct
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import NamedTuple

from palm.sim.libraries.sqlalchemy.engines import watch_sqlalchemy_pools
from palm.sim.services.postgres import sql
from palm.sim.services.postgres.backend import Backend, Batch
from palm.sim.services.postgres.database import Database
from palm.sim.services.postgres.wire import Message, pop_messages, pop_opening
from palm.sim.services.postgres.writing_functions import note_definitions
from palm.sim.services.service import Client, ServiceRequest
from palm.sim.user_code.effects import Statement

_MAX_SHOWN_CHARACTERS = 300
_MAX_SHOWN_STATEMENTS = 6
_MAX_CACHED_TEXTS, _MAX_CACHED_TEXT_BYTES = 1000, 8000
"""Bound the cache of `_Text` objects, because some drivers write the parameters into the SQL."""
_CANCEL_REQUEST = struct.pack("!HH", 1234, 5678)
_AWAITS_REPLY = (b"Q", b"S", b"H", b"F", b"c", b"f")
"""The kinds of message after which a client waits: Query, Sync, Flush, FunctionCall, CopyDone and CopyFail."""

_SESSION_SETUP = re.compile(
    r"(SET|SHOW|DEALLOCATE) [^;]*;?|SELECT (pg_catalog\.)?(version|current_schema|set_config)\([^()]*\);?|;?",
    re.IGNORECASE,
)
_READS = re.compile(
    r"(SELECT|SHOW|WITH|VALUES|TABLE|FETCH|DECLARE|BEGIN|START|SAVEPOINT|RELEASE|ROLLBACK)\b", re.IGNORECASE
)
_CHANGES = re.compile(r"\b(INSERT|(?<!FOR )(?<!KEY )UPDATE|DELETE|MERGE|COMMIT|pg_notify)\b", re.IGNORECASE)


class Session:
    """Parses the messages of one connection. Implements `palm.sim.services.service.Session`.

    Statements that the client sends without waiting in between, such as a pipeline, count as one request.
    """

    def __init__(self, database: Database, client: Client) -> None:
        watch_sqlalchemy_pools()
        self._database = database
        self._client = client
        self._backend = Backend(database, client)
        self._has_started = False
        self._unparsed = bytearray()
        self._messages: list[Message] = []
        self._prepared: dict[bytes, _Text] = {}

    def parse(self, data: bytes) -> ServiceRequest | None:
        self._unparsed += data
        if not self._has_started:
            opening = pop_opening(self._unparsed)
            return None if opening is None else ServiceRequest("", False, partial(self._open, opening))
        self._messages += pop_messages(self._unparsed)
        if self._messages and self._messages[-1].kind == b"X":  # Terminate
            return ServiceRequest("", False, self._terminate)
        ends = [index for index, message in enumerate(self._messages, 1) if message.kind in _AWAITS_REPLY]
        if not ends:
            return None
        messages, self._messages = self._messages[: ends[-1]], self._messages[ends[-1] :]
        executed = self._read_statements(messages)
        statements: list[Statement] = [(text.readable, values) for text, values in executed]
        if writes := any(text.writes for text, _ in executed):
            note_definitions(statements)
        description = "; ".join(
            f"{text} {reprlib.repr(values)}" if values else text for text, values in statements[:_MAX_SHOWN_STATEMENTS]
        )
        if len(description) > _MAX_SHOWN_CHARACTERS:
            description = (
                f"{description[: _MAX_SHOWN_CHARACTERS // 2]} ... {description[-_MAX_SHOWN_CHARACTERS // 2 :]}"
            )
        execute = partial(self._backend.submit, Batch(messages, description))
        is_open, functions = self._backend.is_in_transaction, self._database.server.writing_functions
        return ServiceRequest(description, writes, execute, statements, is_open, writing_functions=functions)

    def close(self) -> None:
        self._backend.close()

    def _terminate(self) -> None:
        self._backend.close()
        self._client.hang_up()

    def _open(self, opening: Message) -> None:
        if opening.body.startswith(_CANCEL_REQUEST):
            self._database.cancel(struct.unpack_from("!I", opening.body, 4)[0])
            self._client.hang_up()
        elif len(opening.body) == 4:  # a request for encryption
            self._client.reply(b"N", "")
        else:
            self._has_started = True
            self._backend.submit(Batch([Message(b"", sql.rewrite_startup(opening.body))], ""))

    def _read_statements(self, messages: list[Message]) -> list[tuple[_Text, Sequence[object]]]:
        """Return the statements that the messages run, with their parameters, and rewrite their SQL in the list."""
        executed: list[tuple[_Text, Sequence[object]]] = []
        for index, message in enumerate(messages):
            match message.kind:
                case b"Q":
                    text = _text_of(message.body[:-1])
                    messages[index] = Message(b"Q", text.rewritten + message.body[-1:])
                    executed.append((text, ()))
                case b"P":
                    name, statement, types = message.body.split(b"\0", 2)
                    text = self._prepared[name] = _text_of(statement)
                    messages[index] = Message(b"P", b"\0".join((name, text.rewritten, types)))
                case b"B":
                    _, name, rest = message.body.split(b"\0", 2)
                    executed.append((self._prepared.get(name) or _text_of(b"EXECUTE " + name), _parameters(rest)))
                case b"c":
                    executed.append((_text_of(b"COPY: the rows"), ()))
        return [(text, values) for text, values in executed if not text.is_setup]


class _Text(NamedTuple):
    """The properties that depend only on a statement's SQL. A program repeats few statements, so this is cached."""

    readable: str
    rewritten: bytes
    is_setup: bool
    writes: bool


def _text_of(statement: bytes) -> _Text:
    return _cached_text(statement) if len(statement) <= _MAX_CACHED_TEXT_BYTES else _examine(statement)


def _examine(statement: bytes) -> _Text:
    readable = _readable(statement)
    writes = not _READS.match(readable) or bool(_CHANGES.search(readable))
    return _Text(readable, sql.rewrite(statement), bool(_SESSION_SETUP.fullmatch(readable)), writes)


_cached_text = lru_cache(_MAX_CACHED_TEXTS)(_examine)


def _readable(statement: bytes) -> str:
    """Return SQL on one line, without leading comments and the quotes that ORMs put around every name."""
    text = re.sub(r"\A(\s+|--[^\n]*|/\*.*?\*/)+", "", statement.decode(errors="replace"), flags=re.DOTALL)
    return " ".join(re.sub(r"""('[^']*')|"([a-z_0-9]+)\"""", r"\1\2", text).split())


def _parameters(bind: bytes) -> list[object]:
    """Return the parameters in a Bind message. Their types are unknown here, so short binary values pass as numbers."""
    offset = 2 + 2 * struct.unpack_from("!H", bind)[0]
    [remaining], offset = struct.unpack_from("!H", bind, offset), offset + 2
    values: list[object] = []
    for _ in range(remaining):
        [size] = struct.unpack_from("!i", bind, offset)
        value, offset = bind[offset + 4 : offset + 4 + max(size, 0)], offset + 4 + max(size, 0)
        if size < 0:
            values.append(None)
        elif value.isascii() and value.decode().isprintable():
            values.append(value.decode())
        elif size in (1, 2, 4, 8) and value[0] in (0, 1, 255):
            values.append(int.from_bytes(value, signed=True))
        else:
            values.append(value)
    return values
