"""`Pipeline`, which sends PostgreSQL any number of statements in one round trip.

It uses libpq's pipeline mode through `psycopg.pq`. psycopg's own pipeline sends each statement as soon as it is added,
and the server's idle timeout does not run in the middle of a pipeline, so a process that froze there would keep its
locks. Here all statements are encoded first, and the last 8 kB of them are sent in one write.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import count
from typing import Any, Generator, NamedTuple, Sequence

import psycopg
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import ExecStatus, Format, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.waiting import Wait

from palm.journal.placeholders import with_numbered_placeholders, with_percent_placeholders
from palm.ports.journal import Row, Statement

PREPARE_AFTER_USES = 5
MAX_PREPARED = 300
"""Bounds the server's memory. A dispatcher repeats about a hundred different statements."""

MAX_UNSENT_BYTES = 1 << 18
"""How much libpq gets before it must have sent it. It moves all unsent data for each statement that is added."""

MAX_WRITE_BYTES = 8_192
"""As soon as libpq has this much, it sends it, even in the middle of a statement."""

MAX_UNANSWERED = 32
"""How many statements the server runs before it must send their answers. It would otherwise collect those of about 300,
and a table with a slow trigger would look like a server that has frozen.
"""

_NOT_RUN = (ExecStatus.FATAL_ERROR, ExecStatus.PIPELINE_ABORTED)
_OUTDATES_PLANS = re.compile(r"\b(ALTER|DROP|ROLLBACK)\b")

_Key = tuple[str, Sequence[int] | None]
"""A statement's text, and the types of its parameters."""


class _Command(NamedTuple):
    """An encoded statement. `name` is empty unless it is prepared, which it has yet to be if it `is_new`."""

    text: bytes
    values: Sequence[Any] | None = None  # the C extension of psycopg 3.2 rejects a tuple
    types: Sequence[int] | None = None
    formats: Sequence[int] | None = None
    name: bytes = b""
    is_new: bool = False

    @property
    def size(self) -> int:
        """An upper bound for the bytes of its messages."""
        text_bytes = len(self.text) if self.is_new or not self.name else 0
        values = self.values or ()
        return 80 + text_bytes + 10 * len(values) + sum(map(len, filter(None, values)))


class Pipeline:
    """Runs statements on one connection, and prepares those that recur.

    Attributes:
        row_count: How many rows the last statement has changed.
        succeeded: How many statements of the last `run` have succeeded.
        recurring: The SQL of statements that are known to recur, and so are prepared at their first use.
    """

    def __init__(self, raw: psycopg.Connection[Any], *, may_prepare: bool) -> None:
        self.row_count = self.succeeded = 0
        self.recurring: set[str] = set()
        self._raw = raw
        self._encoding = raw.info.encoding
        self._encoder = Transformer(raw)  # kept, because it looks up the dumper of each type only once
        self._may_prepare = may_prepare
        self._is_supported = psycopg.Pipeline.is_supported()
        self._uses = Counter[_Key]()
        self._names: dict[_Key, bytes] = {}
        self._serials = count()
        self._must_deallocate = False
        if self._is_supported or not may_prepare:
            raw.prepare_threshold = None  # psycopg would deallocate this class's statements along with its own

    def run(self, statements: Sequence[Statement]) -> list[list[Row]]:
        """Return the rows of each statement. If one fails, those before it have run, and psycopg's error is raised."""
        self.succeeded = 0
        if not self._is_supported:  # libpq before 14
            return [self._run_alone(*statement) for statement in statements]
        commands = self._deallocations()
        skipped = len(commands)
        self.succeeded -= skipped  # `_exchange` counts these too
        try:
            for sql, parameters in statements:
                commands.append(self._encode(self._encoder, sql, parameters))
        except Exception:  # re-raised
            self._exchange(commands)  # they may include the savepoint to which the caller rolls back
            raise
        results = self._exchange(commands)[skipped:]
        self.row_count = results[-1].command_tuples or 0
        decoder = Transformer(self._raw)
        return [_rows(decoder, result) for result in results]

    def check_for_schema_change(self, sql: str) -> None:
        """Stop using the prepared statements if `sql` may change the types of their parameters or results."""
        if _OUTDATES_PLANS.search(sql):
            self._forget_prepared()

    def _forget_prepared(self) -> None:
        self._must_deallocate |= bool(self._names)
        self._names.clear()
        self._uses.clear()

    def _deallocations(self) -> list[_Command]:
        """Return the commands that free the forgotten statements. They would fail in an aborted transaction."""
        if not self._must_deallocate or self._raw.pgconn.transaction_status == TransactionStatus.INERROR:
            return []
        self._names.clear()
        self._must_deallocate = False
        # Outside a transaction, it needs one of its own. Otherwise a BEGIN after it could not set an isolation level.
        if self._raw.pgconn.transaction_status == TransactionStatus.IDLE:
            return [_Command(b"BEGIN"), _Command(b"DEALLOCATE ALL"), _Command(b"COMMIT")]
        return [_Command(b"DEALLOCATE ALL")]

    def _encode(self, transformer: psycopg.abc.Transformer, sql: str, parameters: Sequence[Any]) -> _Command:
        if not parameters:
            self.check_for_schema_change(sql)
            return _Command(sql.encode(self._encoding))
        text = with_numbered_placeholders(sql).encode(self._encoding)
        values = transformer.dump_sequence(parameters, [PyFormat.AUTO] * len(parameters))
        return _Command(text, values, transformer.types, transformer.formats, *self._name((sql, transformer.types)))

    def _name(self, key: _Key) -> tuple[bytes, bool]:
        """Count a use of a statement, and return `name` and `is_new` for its `_Command`."""
        if name := self._names.get(key):
            return name, False
        if len(self._uses) > MAX_PREPARED:
            self._uses.clear()
        self._uses[key] += 1
        if not self._may_prepare or (self._uses[key] <= PREPARE_AFTER_USES and key[0] not in self.recurring):
            return b"", False
        del self._uses[key]
        if len(self._names) >= MAX_PREPARED:
            self._forget_prepared()
        name = self._names[key] = b"palm_%d" % next(self._serials)
        return name, True

    def _exchange(self, commands: Sequence[_Command]) -> list[PGresult]:
        """Send the commands, and return the result of each."""
        results: list[PGresult] = []
        try:
            self._raw.wait(self._communicate(commands, results))
        except BaseException as error:  # re-raised
            self._raw.close()  # it may be in the middle of the pipeline
            if isinstance(error, psycopg.Error):
                self._raise_first_error(results)  # the server may have said why it closed the connection
            raise
        remaining = iter(results)
        executed = []
        for command in commands:
            if command.is_new:
                next(remaining)
            executed.append(next(remaining))
        self.succeeded += sum(result.status not in _NOT_RUN for result in executed)
        self._raise_first_error(results)
        return executed

    def _raise_first_error(self, results: Sequence[PGresult]) -> None:
        for result in results:
            if result.status == ExecStatus.FATAL_ERROR:
                self._forget_prepared()  # the server has skipped the later commands, which may have prepared some
                error = psycopg.errors.error_from_result(result, encoding=self._encoding)
                raise error if error.sqlstate else psycopg.OperationalError(str(error))  # libpq's own has no code

    def _communicate(self, commands: Sequence[_Command], results: list[PGresult]) -> Generator[Wait, Any, None]:
        """Do the I/O of `_exchange`, as a generator for `Connection.wait`."""
        pgconn = self._raw.pgconn
        pgconn.enter_pipeline_mode()
        sizes = [command.size for command in commands]
        unsent_bytes, left_bytes = 0, sum(sizes)
        for number, (command, size) in enumerate(zip(commands, sizes, strict=True), 1):
            begins_last_write = left_bytes < MAX_WRITE_BYTES <= left_bytes + unsent_bytes
            if unsent_bytes > MAX_UNSENT_BYTES or begins_last_write:
                yield from self._flush()
                unsent_bytes = 0
            self._send(command)
            if number % MAX_UNANSWERED == 0:
                pgconn.send_flush_request()
            unsent_bytes += size
            left_bytes -= size
        pgconn.pipeline_sync()
        yield from self._flush()
        while not results or results[-1].status != ExecStatus.PIPELINE_SYNC:
            while pgconn.is_busy():
                if (yield Wait.R):
                    pgconn.consume_input()
            if (result := pgconn.get_result()) is not None:
                results.append(result)
            elif self._raw.closed:
                raise psycopg.OperationalError("the connection is lost")
        pgconn.exit_pipeline_mode()

    def _send(self, command: _Command) -> None:
        pgconn = self._raw.pgconn
        text, values, types, formats, name, is_new = command
        result_format = Format.BINARY if values else Format.TEXT
        if is_new:
            pgconn.send_prepare(name, text, types)
        if name:
            pgconn.send_query_prepared(name, values, formats, result_format)
        else:
            pgconn.send_query_params(text, values, types, formats, result_format)

    def _flush(self) -> Generator[Wait, Any, None]:
        while self._raw.pgconn.flush():
            if (yield Wait.RW):
                self._raw.pgconn.consume_input()  # the server stops reading while its answers are not read

    def _run_alone(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        with self._raw.cursor() as cursor:
            if parameters:
                cursor.execute(with_percent_placeholders(sql), parameters, binary=True)
            else:
                cursor.execute(sql)
            self.row_count = cursor.rowcount
            self.succeeded += 1
            return cursor.fetchall() if cursor.description else []


def _rows(transformer: psycopg.abc.Transformer, result: PGresult) -> list[Row]:
    if not result.ntuples:
        return []
    transformer.set_pgresult(result)
    return transformer.load_rows(0, result.ntuples, tuple)
