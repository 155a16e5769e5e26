"""The links that a node has dialed: greeting, heartbeats and suspicion.

One beat serves all links. Every `beat` each link gets a Ping; a link that has not been heard for `suspect` is suspected
until it is heard again. Nothing here decides that a peer is gone: the registry does.
"""

from __future__ import annotations

from collections import deque
from typing import Callable, Iterable, Iterator, NamedTuple

from palm.core.delivery.congestion_window import CongestionWindow
from palm.core.effect import Dial, Effect, HangUp, SendControl
from palm.core.message import PROTOCOL_VERSION, Control, FunctionCounts, Hello, Instance, Peer, Ping, Pong, Refused
from palm.core.route import Route, servers_after

HEARTBEAT_INTERVAL_NS = 500_000_000
SUSPECT_AFTER_NS = 1_500_000_000

STILL_US = 1_000_000
"""If no message of an instance has ended for so long, it is busy with a long one."""

MOST_PINGS = 64
"""How many unanswered pings a link remembers."""

AHEAD_BYTES = 4 << 20
"""How many bytes of large payloads may be on their way to one instance, or a single larger payload. The rest waits at
the client: on a slow link, messages of other jobs would wait behind it."""

MOST_AHEAD_BYTES = 16 << 20
"""The same where messages arrive quickly."""

SOON, LATE = 100_000_000, 250_000_000
"""If messages arrive within `SOON` (ns), twice as many bytes may be on their way; after `LATE`, only as many as at
first."""

ROUTES = 256
"""How many allowances a link keeps, beside those that are in use."""


class _Sent(NamedTuple):
    """A ping. It waits behind all that was sent before it, so its answer says that this has arrived or is lost."""

    number: int
    at: int
    behind_bytes: int


class Link:
    """One dialed peer.

    `pong` is its latest status, None before the first. All that was sent before `arrived_to` has arrived or is lost; so
    have the first `arrived_bytes` of `sent_bytes`, and at most `most_ahead_bytes` may lie between the two.
    `outstanding` counts messages that were sent there and not answered. `outranked`: another instance of its server
    leads by a later election. `functions` has its counts, if they were asked for: None before the answer, and empty
    from a release that has none.
    """

    __slots__ = (
        "instance",
        "heard_at",
        "has_spoken",
        "suspected",
        "pong",
        "arrived_to",
        "sent_bytes",
        "arrived_bytes",
        "most_ahead_bytes",
        "pings",
        "refused",
        "leaving",
        "outranked",
        "outstanding",
        "functions",
        "_allowances",
    )

    def __init__(self, instance: Instance, now: int) -> None:
        self.instance = instance
        self.heard_at = now
        self.has_spoken = False
        """Whether it was heard at least once."""
        self.suspected = False
        """It was silent for too long, or a message to it came back."""
        self.pong: Pong | None = None
        self.arrived_to = now
        self.sent_bytes = 0
        self.arrived_bytes = 0
        self.most_ahead_bytes = AHEAD_BYTES
        self.pings: deque[_Sent] = deque(maxlen=MOST_PINGS)
        """Unanswered pings, oldest first."""
        self.refused: Refused | None = None
        """Set where it refuses this node, with the reason."""
        self.leaving = instance.draining
        """It drains, and gets nothing new."""
        self.outranked = False
        self.outstanding = 0
        self.functions: tuple[FunctionCounts, ...] | None = None
        self._allowances: dict[Route, CongestionWindow] = {}

    def allowance(self, route: Route) -> CongestionWindow:
        """How many messages of that route may be at this peer."""
        allowance = self._allowances.get(route)
        if allowance is None:
            if len(self._allowances) >= ROUTES:
                self._allowances = {known: one for known, one in self._allowances.items() if one.out}
            allowance = self._allowances[route] = CongestionWindow()
        return allowance

    @property
    def usable(self) -> bool:
        return not (self.suspected or self.leaving or self.outranked or self.refused) and self.instance.takes_messages

    @property
    def is_new(self) -> bool:
        """Whether it was dialed after the last heartbeat."""
        return self.pong is None and not self.pings

    @property
    def answers(self) -> bool:
        """Whether it is heard, and does not refuse this node."""
        return not self.suspected and self.refused is None

    def is_unable(self, function: str) -> bool:
        """Whether it refuses messages for this function. Nevertheless it may have them if all others do, too."""
        return self.pong is not None and function in self.pong.unable

    @property
    def is_busy(self) -> bool:
        return self.pong is not None and self.pong.busy_in != ""

    @property
    def is_idle(self) -> bool:
        return self.pong is not None and not self.pong.in_flight

    @property
    def stands_still(self) -> bool:
        """Whether it is busy with something long."""
        return self.pong is not None and self.pong.busy_us >= STILL_US

    @property
    def has_queue_behind(self) -> bool:
        """Whether it is busy with something long, and other messages may wait for that."""
        return self.pong is not None and self.pong.in_flight > 1 and self.stands_still

    @property
    def ahead_bytes(self) -> int:
        """Bytes that were sent and may still be on their way."""
        return self.sent_bytes - self.arrived_bytes

    @property
    def unpinged_bytes(self) -> int:
        return self.sent_bytes - (self.pings[-1].behind_bytes if self.pings else self.arrived_bytes)

    def pinged(self, number: int, now: int) -> None:
        self.pings.append(_Sent(number, now, self.sent_bytes))

    def ponged(self, number: int) -> None:
        arrived_before = self.arrived_bytes
        while self.pings and self.pings[0].number <= number:
            _, self.arrived_to, self.arrived_bytes = self.pings.popleft()
        if self.arrived_bytes > arrived_before:
            took = self.heard_at - self.arrived_to
            if took > LATE:
                self.most_ahead_bytes = AHEAD_BYTES
            elif took < SOON and self.arrived_bytes - arrived_before >= self.most_ahead_bytes // 2:
                self.most_ahead_bytes = min(2 * self.most_ahead_bytes, MOST_AHEAD_BYTES)

    def in_words(self, now: int, *, is_up: bool = False) -> str:
        """How the peer is, for people. `is_up`: the process answers at the level of ZeroMQ."""
        instance, pong = self.instance, self.pong
        name = f"{instance.peer} on {instance.host or instance.place}"
        if self.refused is not None:
            return f"{name} refuses us: {self.refused.text}"
        silent_s = (now - self.heard_at) / 1e9
        if self.suspected and is_up:
            return (
                f"{name} is stuck: its process is there, and has said nothing for {silent_s:.1f} s "
                "(a function that keeps the GIL wants process=True)"
            )
        if self.suspected:
            return (
                f"{name} was last heard {silent_s:.1f} s ago "
                f"(is it running, and can this machine reach {instance.place}?)"
            )
        if pong is not None and pong.busy_in:
            return f"{name} is busy in {pong.busy_in} for {pong.busy_us / 1e6:.1f} s with {pong.in_flight} in flight"
        return f"{name} is idle, last heard {silent_s:.1f} s ago"


class Links:
    def __init__(
        self, *, cluster: str, name: str, beat: int = HEARTBEAT_INTERVAL_NS, suspect: int = SUSPECT_AFTER_NS
    ) -> None:
        self._cluster = cluster
        self._name = name
        self._beat = beat
        self._suspect = suspect
        self._links: dict[Peer, Link] = {}
        """One link for each peer that was added and not removed."""
        self._by_server: dict[str, dict[Peer, Link]] = {}
        """The same links, by server."""
        self._ordered: set[str] = set()
        """Servers that run messages in the order sent."""
        self._terms: dict[str, int] = {}
        """The latest term of each server that anybody has led."""
        self._beat_at: int | None = None
        """When all peers are pinged next; None without links."""
        self._number = 0
        """The number of the last ping."""

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._links

    def __iter__(self) -> Iterator[Link]:
        return iter(self._links.values())

    def get(self, peer: Peer) -> Link | None:
        return self._links.get(peer)

    def of(self, server: str) -> dict[Peer, Link]:
        """The dialed instances of that server, in the order in which they appeared. Do not change the result."""
        return self._by_server.get(server, {})

    def silenced_by(self, instance: Instance) -> list[Link]:
        """Leaders of this server that are silent, and that this instance now replaces. They may be alive, and have
        refused messages without being heard."""
        links = () if instance.role == "keeper" else self.of(instance.server).values()
        return [link for link in links if link.suspected and not link.outranked and link.instance.term < instance.term]

    def keep_order(self, route: Route) -> bool:
        """Whether the route has a sink that runs messages in the order sent."""
        return not self._ordered.isdisjoint(stage.server for stage in route)

    @property
    def deadline(self) -> int | None:
        return self._beat_at

    def add(self, instance: Instance, now: int) -> list[Effect]:
        """Dial and greet a new instance, or note its changed record."""
        known = self._links.get(instance.peer)
        if known is not None and known.instance.server != instance.server:
            return []  # a life belongs to one server: whoever else claims it is not believed
        if instance.join == "order":
            self._ordered.add(instance.server)
        if instance.term > self._terms.get(instance.server, 0):
            self._terms[instance.server] = instance.term
        if known is not None:
            moved = instance.address != known.instance.address
            known.instance = instance
            known.leaving = known.leaving or instance.draining
            self._rank(instance.server)
            return [Dial(instance.peer, instance.address)] if moved else []
        link = Link(instance, now)
        self._links[instance.peer] = link
        self._by_server.setdefault(instance.server, {})[instance.peer] = link
        self._rank(instance.server)
        if self._beat_at is None:
            self._beat_at = now + self._beat
        return [Dial(instance.peer, instance.address), self._hello(link)]

    def remove(self, peer: Peer, server: str) -> list[Effect]:
        """Hang up on that instance."""
        if self._by_server.get(server, {}).pop(peer, None) is None:
            return []
        del self._links[peer]
        if not self._links:
            self._beat_at = None
        return [HangUp(peer)]

    def heard(self, peer: Peer, now: int) -> bool:
        """The peer sent something. True where it was suspected, or was never heard before."""
        link = self._links.get(peer)
        if link is None:
            return False
        link.heard_at = now
        is_news = link.suspected or not link.has_spoken
        link.suspected = False
        link.has_spoken = True
        return is_news

    def told(self, peer: Peer, control: Control) -> list[Effect]:
        """The peer sent a control message: Welcome, Pong or Refused."""
        link = self._links.get(peer)
        if link is None:
            return []
        match control:
            case Pong(number=0):
                link.functions = control.functions
            case Pong():
                link.pong = control
                link.ponged(control.number)
                link.leaving = link.leaving or control.draining
            case Refused(why="STRANGER"):
                return [self._hello(link)]
            case Refused():
                link.refused = control
        return []

    def tick(
        self,
        now: int,
        open_jobs: tuple[int, ...] = (),
        next_job: int = 0,
        watermark: tuple[int, ...] = (),
        *,
        routes: Iterable[Route] = (),
        waits_for: Callable[[Instance], bool] = lambda leader: False,
    ) -> list[Effect]:
        """Ping all peers when it is time, with what a client says of its jobs, and suspect those that are silent. Where
        a suspected peer is a leader that the owner waits for, the pings tell the other instances of its server.
        `routes` are those of the client's open jobs."""
        if self._beat_at is None or now < self._beat_at:
            return []
        self._number += 1
        # Several intervals late (a frozen process): silence of that time is ours, not the peers'.
        overslept = now - self._beat_at > self._beat
        self._beat_at = now + self._beat
        for link in self._links.values():
            link.pinged(self._number, now)
            if overslept:
                link.heard_at = max(link.heard_at, now - self._beat)
            elif now - link.heard_at > self._suspect:
                link.suspected = True
        ping = Ping(self._number, open_jobs, next_job, watermark=watermark)
        pings = {server: ping._replace(onward=after) for server, after in servers_after(routes).items()}
        for link in self._links.values():
            if link.suspected and link.instance.term and not link.outranked and waits_for(link.instance):
                server = link.instance.server
                pings[server] = pings.get(server, ping)._replace(unheard=link.instance.peer)
        return [
            SendControl(peer, ping if link.suspected else pings.get(link.instance.server, ping))
            for peer, link in self._links.items()
        ]

    def ping(self, link: Link, now: int) -> SendControl:
        """Ping between two heartbeats, to know early what has arrived."""
        self._number += 1
        link.pinged(self._number, now)
        return SendControl(link.instance.peer, Ping(self._number))

    def _rank(self, server: str) -> None:
        """Mark leaders that were replaced. Their records may still call them leaders for a while."""
        links = self._by_server[server].values()
        latest = max(0 if link.instance.role == "keeper" else link.instance.term for link in links)
        for link in links:
            link.outranked = link.instance.term < latest

    def _hello(self, link: Link) -> SendControl:
        peer, term = link.instance.peer, self._terms.get(link.instance.server, 0)
        return SendControl(peer, Hello(PROTOCOL_VERSION, peer, self._cluster, self._name, term))
