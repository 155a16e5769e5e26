"""How a reducer folds its messages, in its own process or in a child process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any

import pytest

import palm
from palm import ReduceServer
from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.kinds import traits_of
from palm.core.message import Batch, Failure, Header, JobId, Payload, PayloadForm, Peer, Status
from palm.core.reduction.tables import FoldEntry, Table
from palm.core.route import parse_route
from palm.ports.child import ChildConfig, ChildMessages, Parent
from palm.runtime.children.server import ChildServer
from palm.runtime.user_code.declarations.functions import functions_of, hooks_of
from palm.runtime.user_code.invoke import Invoker
from palm.runtime.user_code.queues.fold import ReductionSettings
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World
from palm.wire.failure import decode_failure, encode_failure
from palm.wire.fold import decode_tables, encode_parts, encode_table

JOB = JobId(Peer("client-000000000"), 7, 1)


class Joins(ReduceServer):
    """Joins payloads with the same first letter."""

    max_payload_bytes = 2_000

    def key(self, payload: bytes) -> Any:
        if payload == b"no key":
            raise ValueError("no key")
        if payload == b"two keys":
            return iter([b"1", b"2"])
        return {b"?": None, b"t": "text", b"7": 7}.get(payload[:1], payload[:1])

    def both(self, one: bytes, other: bytes) -> Any:
        if b"!" in other:
            raise ValueError("not that")
        odd = {b"a odd": 7, b"a none": None, b"a two": iter([b"1", b"2"])}
        return odd.get(other, one + other)


class JoinsAll(ReduceServer):
    def both(self, one: bytes, other: bytes) -> bytes:
        return one + other


class JoinsAllInChild(JoinsAll):
    @palm.function(process=True)
    def both(self, one: bytes, other: bytes) -> bytes:
        return one + other


class JoinsInChild(Joins):
    @palm.function(process=True)
    def both(self, one: bytes, other: bytes) -> Any:
        return super().both(one, other)


class Process:
    """A fake `palm.ports.child.Child` that does its work in a nanosecond."""

    name = "process"

    def __init__(self, scene: Scene, config: ChildConfig, parent: Parent) -> None:
        self._scene, self._parent = scene, parent
        self._server = ChildServer(scene.server, config, scene.host.now)
        scene.host.call_soon(parent.on_ready)

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        items = [item for one in messages for item in self._server.items(one, lambda: False)]
        payloads = [payload for one in messages for payload in one.batch.payloads]
        if any(b"die" in b"".join(payload) for payload in payloads if isinstance(payload, tuple)):
            self._scene.host.call_soon(lambda: self._parent.on_died("crashed"))
            return
        child_context = copy_context()  # a separate context, as in another process
        outcomes = [child_context.run(self._server.run, function, [item])[0] for item in items]
        self._scene.host.call_at(self._scene.host.now() + 1, lambda: self._parent.on_ended(outcomes, 0, is_idle=True))

    def withdraw_unstarted(self) -> int:
        return 0

    def cancel(self) -> None:
        """Ignored, as by a child in another language."""

    def kill(self) -> None: ...

    def end(self) -> None: ...


class Scene:
    def __init__(self, kind: Callable[[], ReduceServer], **options: Any) -> None:
        self.server = kind()
        self.host = World(7).host("me")
        self.invoke_id = 0
        """The `invoke_id` of the latest messages."""
        self.finished: list[Finished] = []
        self.failures: list[Failure] = []
        """The failures of the latest messages."""
        self.begun: list[tuple[int, int]] = []
        traits = traits_of(self.server)
        self.invoker = Invoker(
            self.host,
            server="one",
            peer=Peer("server-000000000"),
            functions=functions_of(self.server, ["both"]),
            hooks=hooks_of(self.server),
            post=lambda *events: self.finished.extend(events),
            begins=lambda header, sequence, attempt: self.begun.append((sequence, attempt)),
            reducing=ReductionSettings.of(traits),
            max_payload_bytes=traits.max_payload_bytes,
            start_child=lambda config, parent: Process(self, config, parent),
        )

    def invoke(
        self,
        messages: dict[int, bytes],
        form: PayloadForm = PayloadForm.PLAIN,
        *,
        job: JobId = JOB,
        expires: int | None = None,
        attempts: list[int] | None = None,
    ) -> None:
        header = Header(job, parse_route("one.both"), 0).with_form(form)
        batch = Batch(header, 0, list(messages), list[Payload](messages.values()))
        batch.attempts = attempts
        self.invoke_id += 1
        self.invoker.invoke(Invoke(self.invoke_id, batch, expires))

    def outcomes(self, *messages: Any, **options: Any) -> dict[int, object]:
        """Return each sequence number's outcome: the table that starts there, or how the message ended."""
        if messages:
            self.invoke(*messages, **options)
        self.host.kernel.run(self.host.kernel.now + NANOSECONDS)
        [event] = [one for one in self.finished if one.invoke_id == self.invoke_id]
        assert event.statuses is not None
        self.failures = [payload for payload in event.payloads if isinstance(payload, Failure)]
        return {
            int(sequence): _readable(payload, status)
            for sequence, payload, status in zip(event.sequences, event.payloads, event.statuses, strict=True)
        }


def _readable(payload: Payload, status: int) -> object:
    if isinstance(payload, Failure):
        text, _, _ = payload.text.partition(" (")  # drop the source location
        return f"{payload.function}: {text}" if status == Status.FAILED else Status(status)
    if status != Status.FOLDED:
        return Status(status)
    assert isinstance(payload, bytes)
    return {
        entry.key: decode_failure(entry.value).text if entry.failed else (entry.value, entry.first)
        for entry in decode_tables(payload)
    }


both = pytest.mark.parametrize("kind", [Joins, JoinsInChild])


@both
def test_messages_are_folded_by_key_in_sequence_order(kind: Callable[[], ReduceServer]) -> None:
    """Arrival order does not matter. A gap starts a new table, and a missing key counts as the empty key."""
    outcomes = Scene(kind).outcomes({4: b"?", 2: b"a2", 0: b"a0", 1: b"b1", 5: b"t5"})
    assert outcomes == {
        0: {b"a": (b"a0a2", 0), b"b": (b"b1", 1)},
        1: Status.ABSORBED,
        2: Status.ABSORBED,
        4: {b"": (b"?", 4), b"text": (b"t5", 5)},
        5: Status.ABSORBED,
    }


@pytest.mark.parametrize("kind", [JoinsAll, JoinsAllInChild])
def test_without_a_key_all_messages_are_folded_together(kind: Callable[[], ReduceServer]) -> None:
    assert Scene(kind).outcomes({0: b"a", 1: b"b"}) == {0: {b"": (b"ab", 0)}, 1: Status.ABSORBED}


@both
def test_error_of_key_fails_the_message_and_error_of_the_function_fails_the_key(
    kind: Callable[[], ReduceServer],
) -> None:
    """The error names the responsible function, and the next message starts a new table."""
    scene = Scene(kind)
    outcomes = scene.outcomes({0: b"a0", 1: b"a odd", 2: b"7", 3: b"no key", 4: b"a4", 5: b"a!", 6: b"b6", 7: b"a7"})
    assert "'key' of server 'one' returned int, but bytes " in str(outcomes.pop(2))
    assert "key b'a': function 'both' of server 'one' returned int, but bytes " in str(outcomes.pop(0))
    assert outcomes == {
        3: "key: no key",
        4: {b"a": "key b'a': not that", b"b": (b"b6", 6)},
        **dict.fromkeys([1, 5, 6, 7], Status.ABSORBED),
    }
    assert scene.begun == [(sequence, 1) for sequence in range(8)]
    stats = scene.invoker.stats()["both"]
    assert (stats["count"], stats["failed"], stats["in_flight"]) == (8, 4, 0)


@both
def test_key_error_names_the_message(kind: Callable[[], ReduceServer], caplog: pytest.LogCaptureFixture) -> None:
    """The log gives the message, and the caller's error gives the attempt."""
    scene = Scene(kind)
    assert scene.outcomes({3: b"a", 4: b"no key"}, attempts=[1, 5])[4] == "key: no key"
    assert [failure.attempt for failure in scene.failures] == [5]
    assert "one.key raised ValueError at message 4 of job " in caplog.text


@both
def test_all_parts_of_a_message_are_folded_or_none(kind: Callable[[], ReduceServer]) -> None:
    scene = Scene(kind)
    parts = {0: encode_parts([b"a1", b"b1", b"a2"]), 1: encode_parts([b"b2", b"c3", b"c!"]), 2: b"\xff"}
    assert scene.outcomes(parts, form=PayloadForm.PARTS, attempts=[1, 1, 5]) == {
        0: {b"a": (b"a1a2", 0), b"b": (b"b1", 0)},
        1: "both: not that",
        2: "both: function 'both' of server 'one' received invalid input: cannot parse a partial result",
    }
    assert scene.failures[-1].attempt == 5
    assert scene.outcomes({0: encode_parts([])}, form=PayloadForm.PARTS) == {0: {}}, "all its parts were filtered out"


@both
def test_merging_tables_fails_only_the_bad_keys(kind: Callable[[], ReduceServer]) -> None:
    """Each key keeps its first message and its failure."""
    bad = encode_failure(Failure("HANDLER_RAISED", "ValueError", "long ago"))
    first = [FoldEntry(b"a", b"a5", 5), FoldEntry(b"b", b"b5", 5), FoldEntry(b"c", b"c6", 6), FoldEntry(b"d", b"d", 7)]
    second = [FoldEntry(b"a", b"a2", 2), FoldEntry(b"b", b"b!", 2), FoldEntry(b"c", bad, 3, True)]
    outcomes = Scene(kind).outcomes(
        {0: encode_table(Table.of(first)) + encode_table(Table.of(second)), 8: b"\xff"}, form=PayloadForm.TABLES
    )
    assert outcomes == {
        0: {b"a": (b"a5a2", 2), b"b": "key b'b': not that", b"c": "long ago", b"d": (b"d", 7)},
        8: "both: function 'both' of server 'one' received invalid input: cannot parse a partial result",
    }


@both
def test_table_respects_its_size_limits(kind: Callable[[], ReduceServer], monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds for tables built from messages and from other tables. A table exactly at the limit is allowed."""
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.MAX_KEYS", 2)
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.PAYLOAD_CEILING_BYTES", Joins.max_payload_bytes)
    scene, most = Scene(kind), Joins.max_payload_bytes
    fits = b"a" * (most + 150 - len(encode_table(Table.of([FoldEntry(b"a", b"a" * 150, 1)]))))
    assert isinstance(scene.outcomes({1: fits})[1], dict)
    expected = (
        "both: function 'both' of server 'one' produced a table of {} bytes and {} keys, over the limits of 2000 and 2"
    )
    expected += " for one message"
    assert scene.outcomes({1: fits + b"a"}) == {1: expected.format(most + 1, 1)}
    entries = [FoldEntry(b"a", fits, 1), FoldEntry(b"b", b"", 1), FoldEntry(b"c", b"", 1)]
    for those, has_room in ((entries[:1], True), (entries[:2], False), (entries[1:], True), ([*entries[1:]] * 2, True)):
        table = encode_table(Table.of(those))
        [end] = scene.outcomes({1: table}, form=PayloadForm.TABLES).values()
        assert isinstance(end, dict) if has_room else end == expected.format(len(table), len(those))
    few = encode_table(Table.of([FoldEntry(key, b"", 1) for key in (b"a", b"b", b"c")]))
    assert scene.outcomes({1: few}, form=PayloadForm.TABLES) == {1: expected.format(len(few), 3)}
    if kind is Joins:  # otherwise they are not combined
        assert all("produced a table of" in str(end) for end in scene.outcomes({1: b"a", 2: fits}).values())


@both
def test_expired_or_abandoned_messages_are_not_folded(kind: Callable[[], ReduceServer]) -> None:
    scene = Scene(kind)
    assert scene.outcomes({0: b"a", 1: b"a"}, expires=0) == {0: Status.EXPIRED, 1: Status.EXPIRED} and scene.begun == []
    scene.invoke({0: b"a", 1: b"a"}, job=JOB._replace(number=2))
    scene.invoke({0: b"a", 1: b"a"})
    scene.invoker.abandon(JOB)
    assert scene.outcomes() == {0: Status.CANCELLED, 1: Status.CANCELLED}


def test_messages_that_expire_while_waiting_for_a_child_are_not_folded() -> None:
    scene = Scene(JoinsInChild)
    scene.invoke({0: b"a", 1: b"a"}, job=JOB._replace(number=2))
    assert scene.outcomes({0: b"a", 1: b"a"}, expires=scene.host.now() + 1) == {0: Status.EXPIRED, 1: Status.EXPIRED}


def test_function_in_a_child_must_return_exactly_one_result() -> None:
    scene = Scene(JoinsInChild)
    outcomes = scene.outcomes({0: b"a", 1: b"a none", 3: b"a", 4: b"a two", 5: b"two keys"})
    assert [str(outcomes[sequence]).partition(" returned ")[2].partition(" (")[0] for sequence in (0, 3, 5)] == [
        "nothing, but exactly one result is needed",
        "2 results, but exactly one result is needed",
        "2 results, but exactly one result is needed",
    ]


def test_call_that_kills_its_child_fails_its_message_or_its_key() -> None:
    """After three crashes, the message that causes them is dead-lettered. In a merge, the key fails instead."""
    scene, expected = Scene(JoinsInChild), "3 child processes died while they had this message"
    outcomes = scene.outcomes({0: b"a", 1: b"a die", 2: b"a"})
    assert outcomes == {0: {b"a": (b"a", 0)}, 1: Status.DEAD_LETTERED, 2: {b"a": (b"a", 2)}}
    tables = encode_table(Table.of([FoldEntry(b"a", b"a", 1), FoldEntry(b"a", b"die", 2), FoldEntry(b"b", b"b", 3)]))
    [table] = scene.outcomes({0: tables}, form=PayloadForm.TABLES).values()
    assert isinstance(table, dict) and table[b"b"] == (b"b", 3) and table[b"a"].startswith(f"key b'a': {expected}")


def test_batches_that_wait_together_share_a_table() -> None:
    """Each batch still reports its own messages. A gap, another job or a deadline starts a new table."""
    scene = Scene(Joins)
    scene.invoke({0: b"a0", 1: b"a1"})
    scene.invoke({2: b"a2", 3: b"no key", 4: b"a4"})
    scene.invoke({5: b"a5"})
    scene.invoke({7: b"a7"})
    scene.invoke({8: b"a8"}, job=JOB._replace(number=2))
    scene.outcomes({9: b"a9"}, job=JOB._replace(number=2), expires=5 * NANOSECONDS)
    assert [sorted(event.sequences) for event in scene.finished] == [[0, 1], [2, 3, 4], [5], [7], [8], [9]]
    tables = [
        (item.sequences, decode_tables(payload).values[0])
        for event in scene.finished
        for item, payload, status in zip(event.sequences, event.payloads, event.statuses, strict=True)
        if status == Status.FOLDED
    ]
    assert tables[:2] == [(range(3), b"a0a1a2"), (range(4, 6), b"a4a5")]
    assert [value for _, value in tables[2:]] == [b"a7", b"a8", b"a9"]
