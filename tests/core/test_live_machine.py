"""A model of live streams: a real client and a real instance, joined by a network that loses, repeats and reorders.

The model plays the generators and the readers. Whatever happens, a reader gets a prefix of its generator's results,
which is complete if the stream ends normally, and a generator never starts twice.
"""

from __future__ import annotations

from collections import deque
from copy import copy
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.core.client.node import ClientNode
from palm.core.control import LiveReport, LiveResults
from palm.core.effect import Abandon, AllowResults, Deliver, DeliverLive, Demand, Invoke, Send, SendControl
from palm.core.event import (
    BatchReceived,
    Cancelled,
    ClientGone,
    ControlReceived,
    Finished,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    JobSpec,
    LinkClosed,
    LiveCutDue,
    LiveLimited,
    LiveRead,
    LiveYielded,
    Offered,
    Opened,
    SourceEnded,
    Tick,
)
from palm.core.live.limits import BYTES_PER_RESULT, MAX_WINDOW_BYTES, MAX_WINDOW_RESULTS, first_window
from palm.core.live.receiver import LiveReceiver
from palm.core.live.sender import LiveSender
from palm.core.message import JobId, Peer, Status
from palm.core.route import Stage
from palm.core.server.live_streams import MAX_IN_TRANSIT_BYTES
from palm.core.server.node import ServerNode
from palm.wire.fold import TABLE_CODEC
from tests.core.nodes import published
from tests.support.examples import ALL
from tests.support.rare_states import reach

CLIENT, SERVER = Peer("c" * 16), Peer("s" * 16)
MS = 1_000_000
LARGEST = 5 << 20
MAX_LOSSY_NS = 15_000 * MS
"""The model's clock stops here until the faults end, so that no stream is given up for silence."""

STREAMS = st.integers(0, 2)
FRAMES = st.integers(0, 7)
LIMITS = st.sampled_from([0, 32 << 10, 1 << 20])
"""A gateway's limits on its windows. Other clients have none."""


class Result(bytes):
    """A numbered result that only claims to have a size."""

    size = 0

    def __len__(self) -> int:
        return self.size


@dataclass
class Stream:
    number: int
    invoke_id: int | None = None
    yielded: list[Result] = field(default_factory=list)
    yielded_bytes: int = 0
    max_results: int = 0
    max_bytes: int = 0
    allowed_results: int = 0
    allowed_bytes: int = 0
    """The most that the reader has ever allowed the generator to yield, by its limits at the time."""
    is_running: bool = False
    is_abandoned: bool = False
    received: list[bytes] = field(default_factory=list)
    unread: deque[tuple[bytes, ...]] = field(default_factory=deque)
    read: int = 0
    read_bytes: int = 0
    outcome: int | None = None
    may_fail: bool = False
    is_stopped: bool = False
    """Whether the instance has stopped its generator for `drain=False`."""

    @property
    def has_room(self) -> bool:
        return len(self.yielded) < self.max_results and self.yielded_bytes < self.max_bytes


class LiveStreamsModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.client = ClientNode(peer=CLIENT, incarnation=1, table_codec=TABLE_CODEC)
        self.server = ServerNode(peer=SERVER, server="feed", functions=["prices"], live=["prices"])
        self.network: list[tuple[Peer, Send | SendControl]] = []
        self.streams: list[Stream] = []
        self.is_stopping = self.ignores_first_limit = False
        self.limit_bytes = 0
        names = ("prices",)
        features = {"once": names, "live": names, "slots": (0,)}
        record = published(server="feed", peer=SERVER, address="sim://feed:1", functions=names, **features)
        self.post(CLIENT, InstanceUp(record))
        self.post(CLIENT, InstancesListed("feed"))

    # -- the world around the two state machines ----------------------------------------------------------------------

    def post(self, peer: Peer, event) -> None:
        for effect in (self.client if peer == CLIENT else self.server).handle(event, self.now):
            self.perform(peer, effect)

    def perform(self, peer: Peer, effect) -> None:
        match effect:
            case Send() | SendControl():
                self.network.append((peer, effect))
            case Demand() if not self.client.jobs[effect.number].sent:
                self.post(CLIENT, LiveLimited(effect.number, self.limit_bytes))
                self.allow(self.streams[effect.number - 1], 0 if self.ignores_first_limit else self.limit_bytes)
                self.post(CLIENT, Offered(effect.number, [b""], withheld=effect.count - 1))
                self.post(CLIENT, SourceEnded(effect.number))
            case Invoke():
                stream = self.streams[effect.batch.header.job.number - 1]
                assert stream.invoke_id is None, "the generator has started twice"
                stream.invoke_id, stream.is_running = effect.invoke_id, True
                stream.max_results, stream.max_bytes = first_window(effect.batch.header.live_window_bytes)
                self.post(SERVER, LiveYielded(effect.invoke_id, []))
            case AllowResults():
                [stream] = (stream for stream in self.streams if stream.invoke_id == effect.invoke_id)
                stream.max_results, stream.max_bytes = effect.max_results, effect.max_bytes
            case Abandon(is_over=True):
                self.streams[effect.job.number - 1].is_abandoned = True
            case DeliverLive():
                stream = self.streams[effect.number - 1]
                assert stream.outcome is None, "a result came after the end"
                stream.received += effect.results
                stream.unread.append(effect.results)
            case Deliver():
                self.on_outcome(self.streams[effect.number - 1], effect.statuses[0])

    def on_outcome(self, stream: Stream, status: int) -> None:
        assert stream.outcome is None
        stream.outcome = status
        if status == Status.MANY:
            assert not stream.is_running and not stream.is_stopped and len(stream.received) == len(stream.yielded)
        elif stream.is_stopped and not stream.may_fail:
            assert status == Status.UNKNOWN_FATE and len(stream.received) == len(stream.yielded)
        else:
            assert stream.may_fail, f"the stream has ended with {Status(status).name}, without a reason"

    def arrive(self, sender: Peer, frame: Send | SendControl) -> None:
        if isinstance(frame, Send):
            batch = copy(frame.batch)
            if self.ignores_first_limit:
                batch.header = replace(batch.header, live_window_bytes=0)
            self.post(frame.peer, BatchReceived(sender, batch))
            return
        if isinstance(frame.control, LiveResults) and frame.control.results and frame.control.resends:
            reach("results after a resend")
        if isinstance(frame.control, LiveReport) and frame.control.wants_reply:
            reach("a repeated report")
        self.post(frame.peer, ControlReceived(sender, frame.control))

    def advance(self, duration: int) -> None:
        self.now += duration
        for peer, node in ((CLIENT, self.client), (SERVER, self.server)):
            if node.deadline is not None and node.deadline <= self.now:
                self.post(peer, Tick())

    def stream(self, index: int) -> Stream:
        return self.streams[index % len(self.streams)]

    def allow(self, stream: Stream, limit_bytes: int) -> None:
        results = min(limit_bytes // BYTES_PER_RESULT or MAX_WINDOW_RESULTS, MAX_WINDOW_RESULTS)
        stream.allowed_results = max(stream.allowed_results + 1, stream.read + results)  # one shows the new limit
        stream.allowed_bytes = max(stream.allowed_bytes, stream.read_bytes + (limit_bytes or MAX_WINDOW_BYTES))

    def end_generator(self, stream: Stream) -> None:
        if stream.is_running:
            stream.is_running = False
            self.post(SERVER, Finished(stream.invoke_id, [0], [b""], [Status.EMPTY]))

    # -- readers and generators ---------------------------------------------------------------------------------------

    @initialize(
        count=st.sampled_from([5, 1]),
        size=st.sampled_from([LARGEST, 400_000, 9]),
        may_end_streams=st.booleans(),
        limit_bytes=LIMITS,
        is_released=st.booleans(),
    )
    def connect(self, count: int, size: int, may_end_streams: bool, limit_bytes: int, is_released: bool) -> None:
        self.limit_bytes, self.ignores_first_limit = limit_bytes, is_released
        self.may_end_streams = may_end_streams  # otherwise few streams would last until the final check
        for _ in range(count):
            self.open()
        self.deliver_all()
        self.fill_all_windows(size)

    @precondition(lambda self: len(self.streams) < 6)
    @rule()
    def open(self) -> None:
        self.streams.append(Stream(self.client.new_job_number()))
        spec = JobSpec(route=(Stage("feed", "prices"),), window=16, window_bytes=1 << 20, early=True, accepts_live=True)
        self.post(CLIENT, Opened(self.streams[-1].number, spec))

    @rule(index=STREAMS, count=st.sampled_from([1, 3, 1_500]), size=st.sampled_from([0, 9, 400_000, LARGEST]))
    def produce(self, index: int, count: int, size: int) -> None:
        stream = self.stream(index)
        first = len(stream.yielded)
        while stream.is_running and not stream.is_stopped and stream.has_room and len(stream.yielded) < first + count:
            result = Result(b"%d" % len(stream.yielded))
            result.size = size
            stream.yielded.append(result)
            stream.yielded_bytes += size
        if len(stream.yielded) > first:
            self.post(SERVER, LiveYielded(stream.invoke_id, stream.yielded[first:]))
        if not stream.has_room:
            reach("a full window")

    @rule(size=st.sampled_from([400_000, LARGEST]))
    def fill_all_windows(self, size: int) -> None:
        for index in range(len(self.streams)):
            self.produce(index, MAX_WINDOW_RESULTS, size)

    @rule(limit_bytes=LIMITS)
    def limit_windows(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes

    @rule(index=STREAMS, groups=st.sampled_from([1, 100]))
    def read(self, index: int, groups: int) -> None:
        stream = self.stream(index)
        for _ in range(min(groups, len(stream.unread))):
            results = stream.unread.popleft()
            stream.read += len(results)
            stream.read_bytes += sum(map(len, results))
            if self.limit_bytes and stream.read_bytes + self.limit_bytes < stream.max_bytes:
                reach("a window that shrinks")
            self.allow(stream, self.limit_bytes)
            self.post(CLIENT, LiveRead(stream.number, len(results), sum(map(len, results)), self.limit_bytes))

    @rule(index=STREAMS)
    def finish(self, index: int) -> None:
        stream = self.stream(index)
        if stream.is_running and stream.outcome is None and len(stream.received) < len(stream.yielded):
            reach("an end with results in transit")
        self.end_generator(stream)

    @rule(index=STREAMS)
    def stop(self, index: int) -> None:
        """The generator may then stay blocked, or end as if it were complete."""
        stream = self.stream(index)
        if stream.is_running and not stream.is_stopped:
            if stream.outcome is None and len(stream.received) < len(stream.yielded):
                reach("a stop with results in transit")
            stream.is_stopped = True
            self.post(SERVER, LiveYielded(stream.invoke_id, [], is_stopped=True))

    @precondition(lambda self: self.may_end_streams)
    @rule(index=STREAMS)
    def close(self, index: int) -> None:
        self.stream(index).may_fail = True
        self.post(CLIENT, Cancelled(self.stream(index).number))

    # -- the network and the clock ------------------------------------------------------------------------------------

    @rule()
    def deliver_all(self) -> None:
        for _ in range(10_000):
            if not self.network:
                return
            self.arrive(*self.network.pop(0))
        raise AssertionError("the two ends keep answering each other")

    @precondition(lambda self: self.network)
    @rule(index=FRAMES)
    def deliver_out_of_order(self, index: int) -> None:
        self.arrive(*self.network.pop(index % len(self.network)))

    @precondition(lambda self: self.network)
    @rule(index=FRAMES)
    def repeat(self, index: int) -> None:
        self.arrive(*self.network[index % len(self.network)])

    @precondition(lambda self: self.network)
    @rule(index=FRAMES)
    def lose(self, index: int) -> None:
        del self.network[index % len(self.network)]

    @rule()
    def break_connection(self) -> None:
        self.network.clear()
        self.post(SERVER, LinkClosed(CLIENT))

    @precondition(lambda self: self.now < MAX_LOSSY_NS)
    @rule(ms=st.sampled_from([200, 500]), times=st.integers(1, 3))
    def wait(self, ms: int, times: int) -> None:
        for _ in range(times):
            self.advance(ms * MS)

    @precondition(lambda self: self.now < MAX_LOSSY_NS)
    @rule(is_lease_lost=st.booleans())
    def interrupt_quiet_streams(self, is_lease_lost: bool) -> None:
        """Lose the last frame of each stream, so that no other traffic can repair the loss."""
        for _ in range(4):
            self.advance(200 * MS)
            self.deliver_all()
        for index in range(len(self.streams)):
            self.read(index, 100)
        if is_lease_lost and self.may_end_streams:
            self.settle(3, lambda stream: self.client._live.deadline is None)
            self.expire_lease_of_client()
        self.network.clear()

    @precondition(lambda self: self.may_end_streams)
    @rule()
    def expire_lease_of_client(self) -> None:
        for stream in self.streams:
            stream.may_fail = True
        self.break_connection()
        self.post(SERVER, ClientGone(CLIENT))

    @precondition(lambda self: self.may_end_streams)
    @rule()
    def cut_streams(self) -> None:
        for stream in self.streams:
            stream.may_fail |= stream.invoke_id is not None
        self.is_stopping = True
        self.post(SERVER, LiveCutDue())

    # -- what must hold -----------------------------------------------------------------------------------------------

    @invariant()
    def results_arrive_once_and_in_order(self) -> None:
        for stream in self.streams:
            assert stream.received == stream.yielded[: len(stream.received)]

    @invariant()
    def unread_results_are_bounded(self) -> None:
        for stream in self.streams:
            assert stream.max_results <= stream.read + MAX_WINDOW_RESULTS
            assert stream.max_bytes <= stream.read_bytes + MAX_WINDOW_BYTES
            assert stream.max_results <= stream.allowed_results and stream.max_bytes <= stream.allowed_bytes

    @invariant()
    def data_in_transit_is_bounded(self) -> None:
        for client in self.server._live.clients.values():
            senders = [stream.sender for stream in client.streams.values()]
            assert sum(sender.in_transit_bytes for sender in senders) < MAX_IN_TRANSIT_BYTES + LARGEST
            assert client.in_transit_bytes == sum(sender.in_transit_bytes for sender in senders)
            if any(sender.has_unsent for sender in senders):
                reach("results that wait for the connection")

    def settle(self, seconds: int, is_done) -> None:
        """Let time pass without faults, while the readers read everything, until `is_done` holds for every stream."""
        for _ in range(5 * seconds):
            self.advance(200 * MS)
            self.deliver_all()
            for index in range(len(self.streams)):
                self.read(index, 100)
            self.deliver_all()
            if all(map(is_done, self.streams)):
                return
        raise AssertionError(f"some streams are stuck after {seconds} s")

    def teardown(self) -> None:
        """Once the faults end, every generator gets room again, idle streams fall silent, and all of them end."""

        def is_caught_up(stream: Stream) -> bool:
            if stream.outcome is not None:
                return stream.is_abandoned or not stream.is_running
            is_open = stream.is_running and not stream.is_abandoned and not stream.is_stopped
            return is_open and stream.has_room and stream.read == len(stream.yielded)

        if self.is_stopping:  # the notice may have been lost, but the instance also exits
            for stream in self.streams:
                stream.may_fail = True
            self.post(CLIENT, InstanceDown("feed", SERVER))
            assert all(stream.outcome is not None for stream in self.streams if stream.invoke_id is not None)
            return
        self.settle(45, is_caught_up)
        self.fill_all_windows(400_000)
        self.interrupt_quiet_streams(is_lease_lost=False)  # among the rules, later traffic usually hides this loss
        self.settle(3, is_caught_up)
        self.settle(3, lambda stream: self.server._live.deadline is None and self.client._live.deadline is None)
        for stream in self.streams:
            self.end_generator(stream)
        self.settle(1, lambda stream: stream.outcome is not None)
        self.results_arrive_once_and_in_order()
        self.settle(2, lambda stream: not self.server.describe_leftovers())
        assert self.server.in_flight == 0 and not self.server._live.clients


@pytest.mark.reaches(
    "a full window",
    "a window that shrinks",
    "results after a resend",
    "a repeated report",
    "an end with results in transit",
    "a stop with results in transit",
    "results that wait for the connection",
)
class TestLiveStreams(LiveStreamsModel.TestCase):
    settings = settings(
        max_examples=3_000 if ALL else 80, stateful_step_count=40, suppress_health_check=list(HealthCheck)
    )


def test_report_that_raises_only_the_limit_in_bytes_awaits_confirmation() -> None:
    """After the window has shrunk, the old limit in results is still ahead. An earlier probe must not confirm this."""
    job = JobId(CLIENT, 1, 1)
    sender, receiver = LiveSender(job, 0), LiveReceiver(job, 0)
    sender.add([bytes(LARGEST)])
    receiver.on_frame(sender.send_next())
    receiver.on_read(1, LARGEST, 32 << 10)
    receiver.on_frame(sender.probe())
    assert not receiver.is_confirmed
    sender.on_report(receiver.report())
    receiver.on_frame(sender.probe())
    assert receiver.is_confirmed and sender.max_bytes == LARGEST + (32 << 10)
