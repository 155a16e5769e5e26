"""Runs a reduction whose functions are in child processes, in any language.

The folding logic stays in the instance, and only the user's functions run in the children. Independent calls are issued
together and distributed like ordinary messages. See `palm.core.reduction.fold_rounds`.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import Any

from palm.core.effect import Invoke
from palm.core.message import Batch, Failure, Payload, PayloadForm, Split, Status, column
from palm.core.reduction.fold_rounds import FoldRuns, Lists, Row
from palm.core.reduction.folding import Folded, FoldEntry
from palm.errors import BadFrame
from palm.runtime.children.queue import ChildQueue
from palm.runtime.user_code.context import CallContext
from palm.runtime.user_code.fold import Reducing, RunningFold
from palm.runtime.user_code.invocation import OwnInvocation
from palm.runtime.user_code.outcomes import Lost
from palm.runtime.user_code.results import RefusedResult
from palm.wire.failure import encode_failure
from palm.wire.fold import decode_parts, decode_tables

Calls = tuple[str, Sequence[Payload], Sequence[int]]
"""A function's name, the payload of each call, and the index of each call's message. A call that combines several
messages is attributed to the first message of the fold.
"""
Steps = Generator[Calls, list[Any], None]
"""A generator that yields calls and is sent their outcomes."""


class FoldInChildren(RunningFold):
    """Reduces one batch of messages (an `Invoke`) through rounds of function calls in child processes."""

    def __init__(
        self, context: CallContext, name: str, reducing: Reducing, queues: Mapping[str, ChildQueue], effect: Invoke
    ) -> None:
        super().__init__(context, name, effect)
        self._queues = queues
        self._reducing = reducing
        self._runs: Sequence[Folded] = ()
        self._ends = [None] * len(self.order)
        self._steps = self._fold()
        self._aside: OwnInvocation
        """The calls in progress."""

    def withdraw(self) -> None:
        """Skip the remaining function calls if every message of the batch has been cancelled or handed back."""
        if len(self.abandoned) == len(self.order):
            self._aside.abandoned = range(len(self._aside.effect.batch))

    def start(self) -> None:
        self._ask(lambda: next(self._steps))

    def _go_on(self, came: list[Any]) -> None:
        for skipped in (Status.CANCELLED, Status.EXPIRED):
            if skipped in came:  # their messages have ended
                self._ends, self._runs = [skipped] * len(self.order), ()
                self._finish(self._runs)
                return
        self._ask(lambda: self._steps.send(came))

    def _ask(self, step: Any) -> None:
        try:
            function, payloads, places = step()
        except StopIteration:
            self._finish(self._runs)
            return
        batch = self.effect.batch
        items = [self.order[place] for place in places]
        part = Batch(batch.header, 0, column(batch.sequences, items), list(payloads))
        part.attempts = None if batch.attempts is None else column(batch.attempts, items)
        calls = Invoke(self.effect.ticket, part, self.effect.expires)
        self._aside = self._queues[function].submit_own(calls, self._go_on)

    def _fold(self) -> Steps:
        """Reduce the messages, and store their outcomes in `_ends` and the partial results in `_runs`."""
        batch = self.effect.batch
        parts: dict[int, list[bytes]] = {}
        tables: dict[int, list[FoldEntry]] = {}
        for place, index in enumerate(self.order):
            payload = batch.payloads[index]
            assert isinstance(payload, bytes), "failures never get here"
            self._ends[place] = self._begin(index)
            if self._ends[place] is not None:
                continue
            try:
                if batch.header.form == PayloadForm.TABLES:
                    tables[place] = decode_tables(payload)
                else:
                    parts[place] = decode_parts(payload) if batch.header.form == PayloadForm.PARTS else [payload]
            except BadFrame as error:
                text = f"came with {error}"
                self._ends[place] = self._failure("BAD_REQUEST", "BadFrame", text, self.attempt(index))
        if tables:
            yield from self._fold_tables(tables)
        if parts:
            yield from self._fold_messages(parts)

    def _fold_messages(self, parts: dict[int, list[bytes]]) -> Steps:
        of_key: dict[tuple[int, bytes], list[bytes]] = {}
        all_parts = [(place, part) for place, of_one in parts.items() for part in of_one]
        keys: Sequence[Any] = [b""] * len(all_parts)
        if self._reducing.key is not None and all_parts:
            keys = [
                self._key(one)
                for one in (yield "key", [part for _, part in all_parts], [place for place, _ in all_parts])
            ]
        for (place, part), key in zip(all_parts, keys, strict=True):
            if isinstance(key, bytes):
                of_key.setdefault((place, key), []).append(part)
            else:
                self._ends[place] = key
        whole = Lists(of_key)
        while rows := whole.rows():
            whole.take((yield from self._called(rows)))
        for (place, _), why in whole.failed.items():
            self._ends[place] = why
        values: dict[int, dict[bytes, bytes]] = {place: {} for place in parts if self._ends[place] is None}
        for (place, key), value in whole.values.items():
            if place in values:
                values[place][key] = value

        sequences = self.effect.batch.sequences
        place_of = {int(sequences[self.order[place]]): place for place in values}
        runs = FoldRuns(
            [(sequence, values[place]) for sequence, place in place_of.items()],
            every=self._reducing.every,
            limit_bytes=self._limit // 2,
        )
        while rows := runs.rows():
            for sequence, why in runs.take((yield from self._called(rows))):
                self._ends[place_of[sequence]] = why
        self._runs = runs.runs

    def _fold_tables(self, tables: dict[int, list[FoldEntry]]) -> Steps:
        """Fold tables of partial results. If one key cannot be folded, only that key fails."""
        entries = [((place, entry.key), entry) for place, table in tables.items() for entry in table]
        firsts: dict[tuple[int, bytes], int] = {}
        failed: dict[tuple[int, bytes], bytes] = {}
        values: dict[tuple[int, bytes], list[bytes]] = {}
        for key, entry in entries:
            firsts[key] = min(entry.first, firsts.get(key, entry.first))
            if entry.failed:
                failed.setdefault(key, entry.value)
            else:
                values.setdefault(key, []).append(entry.value)
        lists = Lists({key: those for key, those in values.items() if key not in failed})
        while rows := lists.rows():
            lists.take((yield from self._called(rows)))
        for key, why in lists.failed.items():
            failure: Failure = why.evidence if isinstance(why, Lost) else why  # type: ignore[assignment]  # see `_called`
            self.merge_failures[self.order[key[0]]] = failure
            failed[key] = encode_failure(failure._replace(text=f"key {key[1]!r:.200}: {failure.text}"))
        folded = lists.values
        of_place: dict[int, list[FoldEntry]] = {place: [] for place in tables}
        for key, first in firsts.items():
            is_bad = key in failed
            of_place[key[0]].append(FoldEntry(key[1], failed[key] if is_bad else folded[key], first, is_bad))
        for place, table in of_place.items():
            self._ends[place] = self._table(table, self.attempt(self.order[place]))

    def _called(self, rows: Sequence[Row]) -> Generator[Calls, list[Any], list[Any]]:
        """Call the user's function for each payload. Each outcome is bytes, a Failure or a Lost."""
        came = yield self._name, rows, [0] * len(rows)
        return [one if isinstance(one, bytes | Failure | Lost) else self._refused(self._name, one) for one in came]

    def _key(self, came: object) -> object:
        if came is Status.EMPTY:
            return b""
        return came if isinstance(came, bytes | Failure | Lost) else self._refused("key", came)

    def _refused(self, name: str, came: object) -> Failure:
        what = f"{len(came.results)} results" if isinstance(came, Split) else "nothing"
        refused = RefusedResult("BAD_RESULT", "TypeError", f"returned {what}, one result is needed")
        return self._context.outcomes.raised(name, refused, 1)
