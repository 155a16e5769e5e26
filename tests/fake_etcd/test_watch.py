"""The fake etcd's watches deliver whole revisions exactly once, and report when their history was compacted."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from palm.fake_etcd.member import Etcd
from palm.fake_etcd.values import FROM_KEY, header
from palm.fake_etcd.watch import MAX_REVISIONS
from palm.wire.etcd import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    WatchCreateRequest,
    WatchResponse,
)
from tests.support.etcd_requests import txn

SECOND = 1_000_000_000
ALL = WatchCreateRequest(key=b"\0", range_end=FROM_KEY)


def put(etcd: Etcd, *keys: bytes) -> int:
    """Put the keys in one revision."""
    return etcd.call(txn(success=[PutRequest(key=key) for key in keys]), 0).header.revision


def read_events(answers: list[WatchResponse]) -> list[tuple[int, bytes]]:
    return [(event.kv.mod_revision, event.kv.key) for answer in answers for event in answer.events]


def started(etcd: Etcd, request: WatchCreateRequest = ALL, *, now: int = 0) -> int:
    """Open a stream with one watch, and consume its `created` response."""
    stream = etcd.watch_open(now)
    etcd.watch_create(stream, request, now)
    assert etcd.watch_read(stream)[0].created
    return stream


def test_watch_delivers_each_revision_as_it_happens() -> None:
    """A stream that is read after every change gives one whole revision at a time."""
    etcd = Etcd()
    stream = started(etcd)
    put(etcd, b"a", b"b")
    assert etcd.ready() == [stream]
    (answer,) = etcd.watch_read(stream)
    assert (read_events([answer]), answer.header.revision) == ([(2, b"a"), (2, b"b")], 2)
    assert etcd.ready() == []
    assert etcd.watch_read(stream) == []


def test_watch_from_a_past_revision_replays_history() -> None:
    """`created` comes first, followed by the history from exactly that revision."""
    etcd = Etcd()
    for key in (b"a", b"b", b"c"):
        put(etcd, key)
    stream = etcd.watch_open(0)
    etcd.watch_create(stream, WatchCreateRequest(key=b"\0", range_end=FROM_KEY, start_revision=3), 0)
    created, history = etcd.watch_read(stream)
    assert created == WatchResponse(header=header(4), watch_id=0, created=True)
    assert read_events([history]) == [(3, b"b"), (4, b"c")]


def test_watch_from_a_future_revision_waits_for_it() -> None:
    """Earlier revisions are not delivered."""
    etcd = Etcd()
    stream = started(etcd, WatchCreateRequest(key=b"\0", range_end=FROM_KEY, start_revision=4))
    for key in (b"a", b"b", b"c"):
        put(etcd, key)
    assert read_events(etcd.watch_read(stream)) == [(4, b"c")]


def test_watch_delivers_only_its_range_and_event_types() -> None:
    """This covers single keys, ranges and both filters."""
    etcd = Etcd()
    one = started(etcd, WatchCreateRequest(key=b"b"))
    deletes = started(etcd, WatchCreateRequest(key=b"a", range_end=b"c", filters=["NOPUT"]))
    puts = started(etcd, WatchCreateRequest(key=b"b", range_end=FROM_KEY, filters=["NODELETE"]))
    put(etcd, b"a", b"b", b"c")
    etcd.call(DeleteRangeRequest(key=b"a", range_end=FROM_KEY), 0)
    assert read_events(etcd.watch_read(one)) == [(2, b"b"), (3, b"b")]
    assert read_events(etcd.watch_read(deletes)) == [(3, b"a"), (3, b"b")]
    assert read_events(etcd.watch_read(puts)) == [(2, b"b"), (2, b"c")]


def test_event_includes_the_previous_value_on_request() -> None:
    """There is no previous value when a key is created."""
    etcd = Etcd()
    stream = started(etcd, WatchCreateRequest(key=b"k", prev_kv=True))
    for value in (b"1", b"2"):
        etcd.call(PutRequest(key=b"k", value=value), 0)
    etcd.call(DeleteRangeRequest(key=b"k"), 0)
    (answer,) = etcd.watch_read(stream)
    assert [event.prev_kv.value if event.HasField("prev_kv") else None for event in answer.events] == [None, b"1", b"2"]


def test_late_reader_gets_whole_revisions_in_bounded_responses() -> None:
    """A response holds at most a thousand revisions, and never splits one."""
    etcd = Etcd()
    stream = started(etcd)
    for _ in range(MAX_REVISIONS + 1):
        put(etcd, b"a", b"b")
    first, second = etcd.watch_read(stream)
    assert (len(first.events), len(second.events)) == (2 * MAX_REVISIONS, 2)


def test_compacted_watch_is_cancelled_with_the_compaction_revision() -> None:
    """This applies to a watch that starts too early or falls behind. An up-to-date watch continues."""
    etcd = Etcd()
    slow, even = started(etcd), started(etcd)
    for key in (b"a", b"b", b"c"):
        put(etcd, key)
    etcd.watch_read(even)
    etcd.call(CompactionRequest(revision=4), 0)
    gone = WatchResponse(header=header(0), watch_id=0, canceled=True, compact_revision=4)
    assert etcd.watch_read(slow) == [gone]
    late = etcd.watch_open(0)
    etcd.watch_create(late, WatchCreateRequest(key=b"a", start_revision=3), 0)
    assert etcd.watch_read(late)[1:] == [gone]
    put(etcd, b"d")
    assert read_events(etcd.watch_read(even)) == [(5, b"d")]
    assert etcd.watch_read(slow) == []


def test_watch_from_the_compacted_revision_itself_is_served() -> None:
    """That revision is still available, including its deletes."""
    etcd = Etcd()
    put(etcd, b"a")
    etcd.call(DeleteRangeRequest(key=b"a"), 0)
    etcd.call(CompactionRequest(revision=3), 0)
    stream = etcd.watch_open(0)
    etcd.watch_create(stream, WatchCreateRequest(key=b"a", start_revision=3), 0)
    assert read_events(etcd.watch_read(stream)) == [(3, b"a")]


def test_cancelled_watch_delivers_nothing_more() -> None:
    """Its backlog is dropped too."""
    etcd = Etcd()
    stream = started(etcd)
    put(etcd, b"a")
    etcd.watch_cancel(stream, 0, 0)
    put(etcd, b"b")
    assert etcd.watch_read(stream) == [WatchResponse(header=header(2), watch_id=0, canceled=True)]


def test_requested_progress_comes_after_all_events() -> None:
    """A progress response guarantees that all events up to its revision were delivered. etcd before 3.4.25 broke this
    rule.
    """
    etcd = Etcd()
    stream = started(etcd)
    put(etcd, b"a")
    etcd.progress(stream, 0)
    events, progress = etcd.watch_read(stream)
    assert read_events([events]) == [(2, b"a")]
    assert progress == WatchResponse(header=header(2), watch_id=-1)


def test_idle_watch_gets_one_progress_notification_per_interval() -> None:
    """This holds if the watch requested them and got no event in the interval. `deadline` gives the time of the next
    one.
    """
    etcd = Etcd(progress_interval=10 * SECOND)
    stream = started(etcd, WatchCreateRequest(key=b"a", progress_notify=True))
    silent = started(etcd, WatchCreateRequest(key=b"a"))
    assert etcd.deadline == 10 * SECOND
    etcd.tick(10 * SECOND - 1)
    assert etcd.ready() == []
    etcd.tick(10 * SECOND)
    assert etcd.watch_read(stream) == [WatchResponse(header=header(1), watch_id=0)]
    put(etcd, b"a")
    etcd.watch_read(stream)
    etcd.tick(20 * SECOND)
    assert etcd.watch_read(stream) == []
    etcd.tick(30 * SECOND)
    assert etcd.watch_read(stream) == [WatchResponse(header=header(2), watch_id=0)]
    assert not any(answer.watch_id == 0 and not answer.events for answer in etcd.watch_read(silent))


def test_large_response_is_fragmented_on_request() -> None:
    """All but the last are marked as fragments. Without the flag, there is a single response."""
    etcd = Etcd(max_request_bytes=4096)
    joining = started(etcd, WatchCreateRequest(key=b"\0", range_end=FROM_KEY, fragment=True))
    plain = started(etcd)
    for key in (b"a", b"b", b"c"):
        for _ in range(70):
            etcd.call(PutRequest(key=key, value=b"x" * 4000), 0)
    parts = etcd.watch_read(joining)
    assert [part.fragment for part in parts] == [True] * (len(parts) - 1) + [False]
    assert len(parts) > 1
    (whole,) = etcd.watch_read(plain)
    assert read_events(parts) == read_events([whole])


def test_invalid_watch_is_created_and_cancelled_in_one_response() -> None:
    """The cases are an empty range and a duplicate watch id."""
    etcd = Etcd()
    stream = etcd.watch_open(0)
    assert etcd.watch_create(stream, WatchCreateRequest(key=b"b", range_end=b"a"), 0) == -1
    assert etcd.watch_create(stream, WatchCreateRequest(key=b"a", watch_id=5), 0) == 5
    assert etcd.watch_create(stream, WatchCreateRequest(key=b"a", watch_id=5), 0) == -1
    empty, created, twice = etcd.watch_read(stream)
    assert (empty.canceled, empty.cancel_reason) == (True, "mvcc: watcher range is empty")
    assert created.watch_id == 5 and not created.canceled
    assert (twice.canceled, twice.cancel_reason) == (True, "mvcc: duplicate watch ID provided on the WatchStream")


def test_closed_stream_is_forgotten() -> None:
    etcd = Etcd(progress_interval=SECOND)
    stream = started(etcd, WatchCreateRequest(key=b"a", progress_notify=True))
    etcd.watch_close(stream)
    etcd.watch_close(stream)
    put(etcd, b"a")
    assert (etcd.ready(), etcd.deadline) == ([], None)


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.lists(st.sampled_from([b"a", b"b", b"c"]), min_size=1, max_size=3, unique=True)),
        st.tuples(st.just("take"), st.just([])),
        st.tuples(st.just("delete"), st.lists(st.sampled_from([b"a", b"b", b"c"]), min_size=1, max_size=1)),
    ),
    max_size=40,
)


@given(steps=STEPS, start=st.integers(0, 20), at=st.integers(0, 40))
def test_watch_delivers_every_change_once_and_in_order(
    steps: list[tuple[str, list[bytes]]], start: int, at: int
) -> None:
    """This holds for any creation time, start revision and reading schedule."""
    etcd = Etcd()
    stream = etcd.watch_open(0)
    answers: list[WatchResponse] = []
    happened: list[tuple[int, bytes]] = []
    since = None
    for place, (verb, keys) in enumerate([*steps, ("take", [])]):
        if place == min(at, len(steps)):
            since = start or etcd.revision + 1
            etcd.watch_create(stream, WatchCreateRequest(key=b"\0", range_end=FROM_KEY, start_revision=start), 0)
        if verb == "put":
            revision = put(etcd, *keys)
            happened += [(revision, key) for key in keys]
        elif verb == "delete":
            answer = etcd.call(DeleteRangeRequest(key=keys[0]), 0)
            happened += [(answer.header.revision, keys[0])] * answer.deleted
        else:
            answers += etcd.watch_read(stream)
    assert since is not None
    assert read_events(answers) == [(revision, key) for revision, key in happened if revision >= since]
    newest = [answer.events[-1].kv.mod_revision for answer in answers if answer.events]
    oldest = [answer.events[0].kv.mod_revision for answer in answers if answer.events]
    assert all(later > earlier for earlier, later in zip(newest, oldest[1:], strict=False)), "a revision was cut in two"
