"""Groups the bytes from a PostgreSQL client into requests, and describes each request for the timeline."""

from __future__ import annotations

import re
import reprlib
import struct
from functools import partial

from palm.sim.libraries.sqlalchemy.engines import watch_sqlalchemy_pools
from palm.sim.services.postgres import sql
from palm.sim.services.postgres.backend import Backend, Batch
from palm.sim.services.postgres.database import Database
from palm.sim.services.postgres.wire import Message, pop_message
from palm.sim.services.service import Client, ServiceRequest
from palm.sim.user_code.effects import Statement

_MAX_SHOWN_CHARACTERS = 300
_MAX_SHOWN_STATEMENTS = 6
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
        self._prepared: dict[bytes, bytes] = {}

    def parse(self, data: bytes) -> ServiceRequest | None:
        self._unparsed += data
        if not self._has_started:
            opening = pop_message(self._unparsed, has_kind=False)
            return None if opening is None else ServiceRequest("", False, partial(self._open, opening))
        self._messages += iter(partial(pop_message, self._unparsed), None)
        if self._messages and self._messages[-1].kind == b"X":  # Terminate
            return ServiceRequest("", False, self._terminate)
        ends = [index for index, message in enumerate(self._messages, 1) if message.kind in _AWAITS_REPLY]
        if not ends:
            return None
        messages, self._messages = self._messages[: ends[-1]], self._messages[ends[-1] :]
        statements = [item for item in map(self._statement, messages) if not _SESSION_SETUP.fullmatch(item[0])]
        writes = any(not _READS.match(text) or _CHANGES.search(text) for text, _ in statements)
        description = "; ".join(
            f"{text} {reprlib.repr(values)}" if values else text for text, values in statements[:_MAX_SHOWN_STATEMENTS]
        )
        if len(description) > _MAX_SHOWN_CHARACTERS:
            description = (
                f"{description[: _MAX_SHOWN_CHARACTERS // 2]} ... {description[-_MAX_SHOWN_CHARACTERS // 2 :]}"
            )
        execute = partial(self._backend.submit, Batch([*map(_rewrite, messages)], description))
        return ServiceRequest(description, writes, execute, statements, self._backend.is_in_transaction)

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

    def _statement(self, message: Message) -> Statement:
        """Return the statement that a message runs, with its parameters. Its text is empty if it runs none."""
        match message.kind:
            case b"Q":
                return _readable(message.body[:-1]), ()
            case b"P":
                name, statement, _ = message.body.split(b"\0", 2)
                self._prepared[name] = statement
            case b"B":
                _, name, rest = message.body.split(b"\0", 2)
                return _readable(self._prepared.get(name, b"EXECUTE " + name)), _parameters(rest)
            case b"c":
                return "COPY: the rows", ()
        return "", ()


def _rewrite(message: Message) -> Message:
    if message.kind == b"Q":
        return Message(b"Q", sql.rewrite(message.body))
    if message.kind == b"P":
        name, statement, types = message.body.split(b"\0", 2)
        return Message(b"P", b"\0".join((name, sql.rewrite(statement), types)))
    return message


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
