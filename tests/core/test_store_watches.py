"""Store watches: who is notified of a change, and what each change costs."""

from __future__ import annotations

import pytest

from palm.core.message import Header, JobId, Peer, Status
from palm.core.route import parse_route
from palm.core.store import change_log
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica
from palm.core.store.requests import HOLD_TIMEOUT_NS, PendingRequest, Requests
from palm.core.store_data.protocol import Code, Op, StoreRequest
from palm.core.store_data.rows import LogEntry, Position
from tests.core.nodes import BEGIN, peer_of

CALLER = Header(JobId(Peer(peer_of("client")), 5, 1), parse_route("shelf._store"), 0)


class WatchHarness:
    """The requests of a store without replicas, where every write commits at once."""

    def __init__(self) -> None:
        self.replica = Replica("copy-of-a-test-00", StoreContent.empty(9), durable=False)
        self.requests = Requests(self.replica, "shelf", 9)
        self.sequence = 0

    def ask(self, op: Op, key: str, after: int = 0) -> None:
        self.requests.on_request(
            PendingRequest(CALLER, self.sequence, 0, StoreRequest(op, key, b"", after=after, epoch=9), 0),
            is_serving=True,
        )
        self.sequence += 1
        self.requests.release_replies(self.replica.store.version)
        self.requests.release_replies(self.replica.store.version)

    def woken(self) -> list[str]:
        said, self.requests.responses = self.requests.responses, []
        return [one.pending.request.key for one in said if one.pending.request.op == Op.WATCH]


def test_watch_sees_only_changes_under_its_prefix() -> None:
    harness = WatchHarness()
    harness.ask(Op.SET, "a/1")
    harness.ask(Op.WATCH, "a/", after=1)
    harness.ask(Op.SET, "b/1")
    harness.ask(Op.WATCH, "b/", after=2)
    assert harness.woken() == []
    harness.ask(Op.SET, "a/2")
    assert harness.woken() == ["a/"]
    harness.ask(Op.SET, "b/2")
    assert harness.woken() == ["b/"]
    harness.ask(Op.WATCH, "a/2/", after=4)
    harness.ask(Op.SET, "a/2")
    harness.ask(Op.DROP, "b/")
    assert harness.woken() == []
    harness.ask(Op.DROP, "a/")
    assert harness.woken() == ["a/2/"], "the keys with that prefix were deleted"


def test_each_change_is_examined_once_per_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = 0
    concerns = change_log._affects

    def counted(*change: object) -> bool:
        nonlocal looks
        looks += 1
        return concerns(*change)  # type: ignore[arg-type]

    monkeypatch.setattr(change_log, "_affects", counted)
    harness = WatchHarness()
    harness.ask(Op.WATCH, "a/")
    for number in range(500):
        harness.ask(Op.SET, f"b/{number}")
    assert looks == 500 and harness.woken() == []


def test_long_history_is_returned_in_pages_without_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each page says where it ends. An oversized change gets its own page."""
    monkeypatch.setattr(change_log, "PAGE_BYTES", 2)
    harness, lengths = WatchHarness(), [0, 1, 1, 3, 1, 1]
    for version in range(1, 6):
        harness.replica.apply(
            LogEntry(
                Position(9, version), StoreRequest(Op.SET, f"{version}", b"v" * lengths[version]), CALLER.job, version
            )
        )
    seen, pages, more = [], 0, True
    while more:
        page = harness.replica.store.read(StoreRequest(Op.WATCH, "", after=int(seen[-1]) if seen else 0, epoch=9))
        seen += [change.key for change in page.changes]
        pages, more = pages + 1, page.more
        assert page.changes and page.version == int(seen[-1])
    assert seen == ["1", "2", "3", "4", "5"] and pages == 3
    [change] = harness.replica.store.read(StoreRequest(Op.WATCH, "4", epoch=9)).changes
    assert change.key == "4"


@pytest.mark.parametrize(
    ("limit", "most"), [("MAX_HISTORY_ENTRIES", 3), ("MAX_HISTORY_BYTES", 3 * (change_log.ROW_BYTES + 200))]
)
def test_only_the_latest_changes_are_kept(monkeypatch: pytest.MonkeyPatch, limit: str, most: int) -> None:
    """The history is limited in count and in bytes."""
    monkeypatch.setattr(change_log, limit, most)
    store = StoreContent.empty(9)
    for version in range(1, 6):
        store.apply(LogEntry(Position(9, version), StoreRequest(Op.SET, "a", bytes(100)), CALLER.job, version))
    codes = [store.read(StoreRequest(Op.WATCH, "", after=after, epoch=9)).code for after in range(6)]
    assert codes == [Code.GAP] * 2 + [Code.OK] * 4
    assert [store.can_catch_up(Position(9, version)) for version in range(6)] == [False] * 2 + [True] * 4


def test_refused_write_does_not_affect_the_answer_to_the_previous_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """That one is on disk and is waiting only for replicas."""
    requests = Requests(replica := Replica("copy-of-a-test-00", StoreContent.empty(9), durable=True), "shelf", 9)
    for sequence in range(2):
        requests.on_request(
            PendingRequest(CALLER, sequence, 0, StoreRequest(Op.SET, "a", b"%d" % sequence), 0), is_serving=True
        )
        [persist] = replica.start_write()
        replica.on_written(persist.write_id, "it is full" * sequence)
    requests.on_rollback("it is full")
    requests.release_replies(1)
    assert [(one.pending.sequence, one.reply and one.reply.code) for one in requests.responses] == [
        (1, Code.REFUSED),
        (0, Code.OK),
    ]


def test_request_over_the_waiting_limit_gets_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is resent later."""
    monkeypatch.setattr("palm.core.store.requests.MAX_PENDING_REQUESTS", 2)
    harness = WatchHarness()
    for sequence in range(3):
        harness.requests.on_request(PendingRequest(CALLER, sequence, 0, StoreRequest(Op.GET, "a"), 0), is_serving=False)
    assert [(one.pending.sequence, one.status) for one in harness.requests.responses] == [(2, Status.BUSY)]


def test_no_request_waits_long_without_an_answer() -> None:
    """A watch can be renewed. A write's outcome is reported as unknown."""
    requests = WatchHarness().requests
    pending = [StoreRequest(Op.GET, "a"), StoreRequest(Op.SET, "a"), StoreRequest(Op.WATCH, "a", epoch=9)]
    for sequence, request in enumerate(pending):
        requests.on_request(PendingRequest(CALLER, sequence, 0, request, BEGIN), is_serving=request.op == Op.WATCH)
    requests.expire(BEGIN + HOLD_TIMEOUT_NS - 1, 0, "it waits")
    assert requests.responses == []
    requests.expire(BEGIN + HOLD_TIMEOUT_NS, 0, "it waits")
    said = [(one.reply and one.reply.code, one.status) for one in requests.responses]
    assert said == [(Code.WAITING, Status.OK), (None, Status.BUSY), (Code.OK, Status.OK)]
