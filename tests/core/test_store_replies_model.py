"""A primary's replies say only what is committed, while its disk lags or fails, and while writers are replaced."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import NamedTuple

import pytest

from palm.core.message import Header, JobId
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica
from palm.core.store.requests import HOLD_TIMEOUT_NS, PendingRequest, Requests
from palm.core.store_data.protocol import WRITES, Code, Op, Origin, Reply, StoreRequest
from tests.core.nodes import peer_of
from tests.core.store_world import SERVER
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

EPOCH, KEYS = 9, ["a", "s/a", "s/b"]


def header_of(caller: int) -> Header:
    return Header(JobId(peer_of("caller", caller), 5, 1), parse_route(f"{SERVER}._store"), 0)


class Entry(NamedTuple):
    """A write in the plain log, with the value that it leaves. Its version is its position, counted from 1."""

    write: PendingRequest
    value: bytes


class Example:
    def __init__(self, rng: Random) -> None:
        self.rng, self.now = rng, 0
        self.replica = Replica("copy-of-a-test-00", StoreContent.empty(EPOCH), durable=True)
        self.requests = Requests(self.replica, SERVER, EPOCH)
        self.log: list[Entry] = []
        self.committed = self.persisted = 0
        self.writing: tuple[int, int] | None = None
        """The id of the disk write in progress, and the last version in it."""
        self.sent = Counter[Header]()
        self.unanswered = Counter[PendingRequest]()
        self.writes: list[PendingRequest] = []
        self.refused: set[PendingRequest] = set()
        self.oldest_allowed: dict[PendingRequest, int] = {}
        """For each read, the version that was committed when it arrived."""

    def value(self, key: str, version: int) -> bytes:
        return next((entry.value for entry in self.log[:version][::-1] if entry.write.request.key == key), b"")

    def ask(self, request: StoreRequest) -> PendingRequest:
        header = header_of(self.rng.randrange(2))
        self.sent[header] += 1
        return self.send(PendingRequest(header, self.sent[header], 0, request, self.now))

    def send(self, pending: PendingRequest) -> PendingRequest:
        self.unanswered[pending] += 1
        self.requests.on_request(pending, is_serving=True)
        return pending

    # -- steps --------------------------------------------------------------------------------------------------------

    def write(self) -> None:
        op, key = self.rng.choice([Op.SET, Op.APPEND, Op.INCREMENT]), self.rng.choice(KEYS)
        given, before = b"x" if op == Op.APPEND else b"5", self.value(key, len(self.log))
        self.writes.append(write := self.ask(StoreRequest(op, key, given)))
        if op != Op.INCREMENT:
            self.log.append(Entry(write, given if op == Op.SET else before + given))
        elif b"x" in before:
            self.refused.add(write)
        else:
            self.log.append(Entry(write, b"%d" % (int(before or 0) + 5)))

    def repeat_write(self) -> None:
        if self.writes:
            write = self.send(self.rng.choice(self.writes[-3:]))
            reach("a refused write is repeated" if write in self.refused else "a write is repeated")

    def read(self) -> None:
        self.oldest_allowed[self.ask(StoreRequest(Op.GET, self.rng.choice(KEYS)))] = self.committed

    def watch(self) -> None:
        after = max(0, self.committed - self.rng.choice([0, 0, 2]))
        self.ask(StoreRequest(Op.WATCH, self.rng.choice(["a", "s/"]), after=after, epoch=EPOCH))

    def use_disk(self, error: str = "") -> None:
        if self.writing is None:
            self.writing = next(((one.write_id, len(self.log)) for one in self.replica.start_write()), None)
            return
        (write_id, version), self.writing = self.writing, None
        if self.replica.on_written(write_id, error):
            self.persisted = version
            return
        reach("a write is rolled back")
        self.refused.update(entry.write for entry in self.log[self.persisted :])
        del self.log[self.persisted :]
        self.requests.on_rollback(error)

    def fill_disk(self) -> None:
        self.use_disk("the disk is full")

    def commit(self) -> None:
        self.committed = self.rng.randint(self.committed, self.persisted)

    def wait(self) -> None:
        self.now += HOLD_TIMEOUT_NS // 2
        self.requests.expire(self.now, self.committed, "")

    def finish(self) -> None:
        for _ in range(4):
            self.use_disk()
        self.committed = len(self.log)
        self.check()
        for watch in +self.unanswered:
            assert watch.request.op == Op.WATCH and not self.changes(watch.request, self.committed)

    # -- checks -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        self.requests.release_replies(self.committed)
        for pending, reply, _ in self.requests.responses:
            self.unanswered[pending] -= 1
            assert self.unanswered[pending] >= 0
            self.check_reply(pending, pending.request, reply)
        self.requests.responses.clear()
        assert self.replica.store.version == len(self.log)

    def check_reply(self, pending: PendingRequest, request: StoreRequest, reply: Reply) -> None:
        assert reply.version <= self.committed
        if request.op in WRITES:
            assert (reply.code == Code.REFUSED) == (pending in self.refused)
            assert pending in self.refused or self.log[reply.version - 1].write == pending
        elif request.op == Op.GET:
            versions = range(self.oldest_allowed[pending], self.committed + 1)
            assert reply.value in {self.value(request.key, version) for version in versions}
        else:
            reach("a watch sees a change" if reply.changes else "a watch times out")
            assert reply.changes or self.now - pending.received_at >= HOLD_TIMEOUT_NS
            changes = [(change.version, change.key, bytes(change.value)) for change in reply.changes]
            assert changes == self.changes(request, reply.version) and reply.version >= request.after

    def changes(self, watch: StoreRequest, until: int) -> list[tuple[int, str, bytes]]:
        changes = [(version, entry.write.request.key, entry.value) for version, entry in enumerate(self.log, 1)]
        return [change for change in changes[watch.after : until] if change[1].startswith(watch.key)]


@pytest.mark.reaches(
    "a write is repeated",
    "a refused write is repeated",
    "a write is rolled back",
    "a watch sees a change",
    "a watch times out",
)
@random_examples(60)
def test_replies_say_only_what_is_committed(seed: int) -> None:
    example = Example(rng := Random(seed))
    optional = [example.repeat_write, example.read, example.watch, example.fill_disk, example.wait]
    steps = [example.write, example.use_disk, example.use_disk, example.commit, *rng.sample(optional, 4)]
    for step in rng.choices(steps, k=50):
        step()
        example.check()
    example.finish()


@pytest.mark.reaches("a replaced sink is refused", "a replaced sink repeats the last message", "a job moves back")
@random_examples(60)
def test_replaced_sink_cannot_undo_newer_work(seed: int) -> None:
    """An ordered sink's job moves between three processes. A replaced one may still write for a message that it had."""
    rng, store = Random(seed), StoreContent.empty(EPOCH)
    requests = Requests(Replica("copy-of-a-test-00", store, durable=False), SERVER, EPOCH)
    tokens: dict[int, int] = {}
    replaced: dict[int, Origin] = {}
    """The last write of each replaced process."""

    def is_accepted(writer: int, origin: Origin | None) -> bool:
        request = StoreRequest(Op.SET, "a", b"", origin=origin)
        requests.on_request(PendingRequest(header_of(writer), next(numbers), 0, request, 0), is_serving=True)
        requests.release_replies(store.version)
        return requests.responses.pop().reply.code == Code.OK

    numbers, scope = iter(range(1_000)), peer_of("scope")
    owner, first, last = 0, 0, Origin(scope, 0, 0, 0)
    highest, has_later_writes = -1, False
    for _ in range(25):
        step = rng.choice(["work", "work", "move", "write late", "write late", "other job"])
        if step == "other job":
            has_later_writes = is_accepted(9, None)
        elif step == "write late" and replaced:
            writer = rng.choice(list(replaced))
            origin = replaced[writer]
            is_harmless = origin.sequence == highest and not has_later_writes and origin.sequence >= last.watermark
            if is_harmless:  # after that, what else it may write is not predicted here
                reach("a replaced sink repeats the last message")
                del replaced[writer]
            else:
                reach("a replaced sink is refused")
            assert is_accepted(writer, origin) == is_harmless
        else:
            sequence, watermark = highest + 1, last.watermark
            if step == "move" and highest > first:
                replaced[owner], owner = last, rng.choice([one for one in range(3) if one != owner])
                if owner in tokens:  # it is sent a message only after the other's first has ended
                    reach("a job moves back")
                    watermark = first + 1
                replaced.pop(owner, None)
                first = sequence = rng.randint(max(highest - 1, watermark), highest + 1)
            last = Origin(scope, sequence, watermark, tokens.setdefault(owner, store.version))
            assert is_accepted(owner, last)
            highest, has_later_writes = sequence, False
            replaced = {writer: origin for writer, origin in replaced.items() if origin.sequence <= highest}
