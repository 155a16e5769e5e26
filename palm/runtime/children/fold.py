"""Runs a reduction whose user functions are in child processes, which may be written in any language.

The server instance decides which values to combine, and the child processes run only the user's functions. Calls that
do not depend on each other are submitted together, and are spread over the child processes like ordinary messages. See
`palm.core.reduction.fold_rounds`.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from palm.core.effect import Invoke
from palm.core.message import Batch, Failure, Payload, PayloadForm, Split, Status, select_items
from palm.core.reduction.fold_rounds import ListFolds, Row, TreeFold
from palm.core.reduction.folding import PartialResult
from palm.core.reduction.keys import NONE_KEY, EncodedKey, Key
from palm.core.reduction.tables import FoldEntry, Table
from palm.errors import BadFrame
from palm.payloads.keys import unpack_key
from palm.runtime.children.queue import ChildQueue
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.fold import ReductionSettings, RunningFold
from palm.runtime.user_code.queues.invocation import OwnInvocation
from palm.runtime.user_code.results.outcomes import Lost
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.fold import decode_parts, decode_tables

Calls = tuple[str, Sequence[Payload], Sequence[int]]
"""A group of independent calls of one function, which run as one step of a reduction. The tuple holds the function's
name, the payload of each call, and the index of each call's message. A call that combines several messages is
attributed to the first message of the batch.
"""
Steps = Generator[Calls, list[Any], None]
"""A generator that yields groups of function calls that can run concurrently. After each group, the generator receives
the outcomes of the group's calls through `send`.
"""


class FoldInChildren(RunningFold):
    """Reduces one batch of messages (an `Invoke`) through rounds of function calls in child processes."""

    def __init__(
        self,
        context: CallContext,
        name: str,
        reducing: ReductionSettings,
        queues: Mapping[str, ChildQueue],
        effect: Invoke,
    ) -> None:
        super().__init__(context, name, effect)
        self._queues = queues
        self._reducing = reducing
        self._partials: Sequence[PartialResult] = ()
        self._item_outcomes = [None] * len(self.order)
        self._steps = self._fold()
        self._calls: OwnInvocation
        """The group of independent function calls that is currently running as one step of the reduction."""

    def withdraw(self) -> None:
        """Skip the remaining function calls if every message of the batch has been cancelled or returned to its
        sender. If they are cancelled, the running calls are cancelled too.
        """
        if len(self.abandoned) == len(self.order):
            self._calls.abandoned = range(len(self._calls.effect.batch))
        if len(self.unwanted) == len(self.order):
            self._calls.mark_unwanted(self._calls.abandoned)

    def start(self) -> None:
        self._submit_calls(None)

    def _on_outcomes(self, outcomes: list[Any]) -> None:
        for skipped in (Status.CANCELLED, Status.EXPIRED):
            if skipped in outcomes or len(self.unwanted) == len(self.order):  # their messages have ended
                self._item_outcomes, self._partials = [skipped] * len(self.order), ()
                self._finish(self._partials)
                return
        self._submit_calls(outcomes)

    def _submit_calls(self, outcomes: Any) -> None:
        try:
            function, payloads, positions = self._steps.send(outcomes)
        except StopIteration:
            self._finish(self._partials)
            return
        batch = self.effect.batch
        items = [self.order[position] for position in positions]
        part = Batch(batch.header, 0, select_items(batch.sequences, items), list(payloads))
        part.attempts = None if batch.attempts is None else select_items(batch.attempts, items)
        calls = Invoke(self.effect.invoke_id, part, self.effect.expires)
        self._calls = self._queues[function].submit_own(calls, self._on_outcomes)

    def _fold(self) -> Steps:
        """Reduce the messages, and store their outcomes in `_item_outcomes` and the partial results in `_partials`."""
        batch = self.effect.batch
        parts: dict[int, list[bytes]] = {}
        tables: dict[int, Table] = {}
        for position, index in enumerate(self.order):
            payload = batch.payloads[index]
            assert isinstance(payload, bytes), "failures never get here"
            self._item_outcomes[position] = self._begin(index)
            if self._item_outcomes[position] is not None:
                continue
            try:
                if batch.header.form == PayloadForm.TABLES:
                    tables[position] = decode_tables(payload)
                else:
                    parts[position] = decode_parts(payload) if batch.header.form == PayloadForm.PARTS else [payload]
            except BadFrame as error:
                text = f"received invalid input: {error}"
                self._item_outcomes[position] = self._failure("BAD_REQUEST", "BadFrame", text, self.attempt(index))
        if tables:
            yield from self._fold_tables(tables)
        if parts:
            yield from self._fold_messages(parts)

    def _fold_messages(self, parts: dict[int, list[bytes]]) -> Steps:
        by_key: dict[tuple[int, Key], list[bytes]] = {}
        all_parts = [(position, part) for position, message_parts in parts.items() for part in message_parts]
        keys: Sequence[Any] = [b""] * len(all_parts)
        if self._reducing.key is not None and all_parts:
            keys = [
                self._key_from(outcome)
                for outcome in (yield "key", [part for _, part in all_parts], [position for position, _ in all_parts])
            ]
        for (position, part), key in zip(all_parts, keys, strict=True):
            if isinstance(key, bytes | EncodedKey):
                by_key.setdefault((position, key), []).append(part)
            else:
                self._item_outcomes[position] = key
        folds = ListFolds(by_key)
        while rows := folds.rows():
            folds.record_results((yield from self._fold_rows(rows)))
        for (position, _), reason in folds.failed.items():
            self._item_outcomes[position] = reason
        values: dict[int, dict[Key, bytes]] = {
            position: {} for position in parts if self._item_outcomes[position] is None
        }
        for (position, key), value in folds.values.items():
            if position in values:
                values[position][key] = value

        if crashed := (yield from self._fold_tree(values, tolerates_crashes=False)):
            for positions, key in crashed:
                yield from self._isolate_poison(values, positions, key)
            yield from self._fold_tree(values, tolerates_crashes=True)

    def _fold_tree(
        self, values: dict[int, dict[Key, bytes]], *, tolerates_crashes: bool
    ) -> Generator[Calls, list[Any], list[tuple[list[int], Key]]]:
        """Combine the messages that have no outcome into `_partials`. If crashes are tolerated, they fail their keys.
        Return the keys whose calls kept crashing, each with the positions of its partial result's messages.
        """
        sequences, crashes = self.effect.batch.sequences, set[tuple[int, Key]]()
        position_of = {int(sequences[self.order[at]]): at for at in values if self._item_outcomes[at] is None}

        def failed(sequence: int, key: Key, reason: Any) -> bytes:
            if isinstance(reason, Lost) and not tolerates_crashes:
                crashes.add((sequence, key))
                return b""
            return self._key_failed(position_of[sequence], key, reason)

        tree = TreeFold(
            [(sequence, values[position]) for sequence, position in position_of.items()],
            every=self._reducing.every,
            limit_bytes=self._partial_bytes,
            failed=failed,
        )
        while rows := tree.rows():
            tree.record_results((yield from self._fold_rows(rows)))
        self._partials = tree.partials
        crashed = []
        for partial in self._partials if crashes else ():
            span = range(partial.first, partial.first + partial.count)
            keys = [key for key in partial.failed if any((sequence, key) in crashes for sequence in span)]
            crashed += [([position_of[sequence] for sequence in span], key) for key in keys]
        return crashed

    def _isolate_poison(self, values: dict[int, dict[Key, bytes]], positions: list[int], key: Key) -> Steps:
        """Add a key's values one at a time, and give up on each message whose value makes the function crash."""
        first, *others = [position for position in positions if key in values[position]]
        total = values[first][key]
        for position in others:
            if self._item_outcomes[position] is None:
                [result] = yield from self._fold_rows([(total, values[position][key])])
                if isinstance(result, Lost):
                    self._item_outcomes[position] = result
                elif isinstance(result, bytes):
                    total = result

    def _key_failed(self, position: int, key: Key, reason: Any) -> bytes:
        return self._fail_key(self.order[position], key, reason.evidence if isinstance(reason, Lost) else reason)

    def _fold_tables(self, tables: dict[int, Table]) -> Steps:
        """Combine messages that hold per-key partial results. If the values for one key cannot be combined, the failure
        affects only that key's result.
        """
        entries = [((position, entry.group), entry) for position, table in tables.items() for entry in table]
        earliest: dict[tuple[int, bytes | str], FoldEntry] = {}
        failed: dict[tuple[int, bytes | str], bytes] = {}
        values: dict[tuple[int, bytes | str], list[bytes]] = {}
        for key, entry in entries:
            earliest[key] = min(earliest.get(key, entry), entry, key=attrgetter("first"))
            if entry.failed:
                failed.setdefault(key, entry.value)
            else:
                values.setdefault(key, []).append(entry.value)
        lists = ListFolds({key: key_values for key, key_values in values.items() if key not in failed})
        while rows := lists.rows():
            lists.record_results((yield from self._fold_rows(rows)))
        for key, reason in lists.failed.items():
            failed[key] = self._key_failed(key[0], earliest[key].key, reason)
        folded = lists.values
        by_position: dict[int, list[FoldEntry]] = {position: [] for position in tables}
        for key, entry in earliest.items():
            is_bad = key in failed
            by_position[key[0]].append(replace(entry, value=failed[key] if is_bad else folded[key], failed=is_bad))
        for position, table in by_position.items():
            self._item_outcomes[position] = self._encode_table(Table.of(table), self.attempt(self.order[position]))

    def _fold_rows(self, rows: Sequence[Row]) -> Generator[Calls, list[Any], list[Any]]:
        """Call the user's reduce function once for each row of values. Each outcome is the result as bytes, a `Failure`
        if the call failed, or a `Lost` if its process died.
        """
        outcomes = yield self._name, rows, [0] * len(rows)
        return [
            outcome if isinstance(outcome, bytes | Failure | Lost) else self._bad_result(self._name, outcome)
            for outcome in outcomes
        ]

    def _key_from(self, outcome: object) -> object:
        if outcome is Status.EMPTY:
            return NONE_KEY
        if isinstance(outcome, bytes):
            return unpack_key(outcome)
        return outcome if isinstance(outcome, Failure | Lost) else self._bad_result("key", outcome)

    def _bad_result(self, name: str, outcome: object) -> Failure:
        returned = f"{len(outcome.results)} results" if isinstance(outcome, Split) else "nothing"
        refused = RefusedResult("BAD_RESULT", "TypeError", f"returned {returned}, but exactly one result is needed")
        return self._context.outcomes.exception_failure(name, refused, 1)
