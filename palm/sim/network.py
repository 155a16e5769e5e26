"""The simulated network: hosts, the links between them, and the fault rules on those links.

A `Pipe` represents one direction of one connection. Each frame is subject first to any injected faults, and then to the
configured delay and loss of its link. Each frame's random numbers are derived from the seed, the connection and the
frame's number, so losing one frame does not affect any other frame. Each frame gets its own delay, but frames on one
connection stay in order unless reordering is enabled. The network never corrupts the bytes of a frame.

A network partition (a `Cut` rule) drops frames at the sender, so frames already in transit still arrive. Partitions in
tests on real processes behave in the same way. `palm.sim.connections` breaks connections that stay silent for longer
than ZeroMQ's heartbeat timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

from palm.errors import BadRequest, did_you_mean
from palm.sim.draws import DrawKey, Fixed
from palm.sim.kernel import NANOSECONDS, Clock
from palm.sim.rules import SERVICE_PREFIX
from palm.sim.rules import Action as Action
from palm.sim.rules import Cut as Cut
from palm.sim.rules import Ends as Ends
from palm.sim.rules import FrameFate as FrameFate
from palm.sim.rules import Hold as Hold
from palm.sim.rules import Link as Link
from palm.sim.rules import Lose as Lose
from palm.sim.rules import Rule as Rule
from palm.sim.rules import Shuffle as Shuffle
from palm.sim.rules import Slow as Slow
from palm.sim.rules import Throttle as Throttle
from palm.sim.rules import Twice as Twice

T = TypeVar("T")

LOOPBACK = Fixed(30_000)
"""The network delay between processes on the same host. The value is about half of the round-trip time that was
measured between real processes on one host. Network faults do not affect traffic within a host.
"""

_MIN_DISPLACEMENT_NS = 1_000_000  # ns; reorders a shuffled or duplicated frame even on a fast link
_SECOND_DRAW = 1 << 63  # added to an ordinal to get a second random number for a frame


class Path:
    """One direction of the network route between two machines, with its link model and its active fault rules.

    Attributes:
        hold: The rule that holds this path's frames. The oldest has them all, so that they stay in order.
        only_delays: Whether the path only delays frames, because it has no faults, no loss and no bandwidth limit.
    """

    __slots__ = ("_network", "busy_until", "cuts", "dst", "hold", "link", "only_delays", "rules", "src", "version")

    def __init__(self, network: Network, src: str, dst: str) -> None:
        self._network = network
        self.src = src
        self.dst = dst
        self.busy_until = 0
        self.version = -1
        self.refresh()

    def refresh(self) -> None:
        """Reload this route's link settings and fault rules if the network's configuration has changed."""
        network = self._network
        if self.version != network.version:
            self.version = network.version
            link = self.link = network.link_between(self.src, self.dst)
            self.rules = network.rules_between(self.src, self.dst)
            self.cuts = tuple(rule for rule in self.rules if type(rule.action) is Cut)
            self.hold = next((rule for rule in self.rules if type(rule.action) is Hold), None)
            self.only_delays = not (self.rules or link.loss or link.twice or link.shuffle or link.rate)


class Observer(Protocol):
    """A read-only observer of every frame on the network."""

    def frame(self, pipe: Pipe[Any], now: int, fate: str, arrival: int, parts: tuple[bytes, ...]) -> None:
        """Observe a frame that is being sent.

        The argument `fate` is "sent" if the frame will arrive at the time `arrival`, and "held" if a fault is holding
        the frame back. Any other value of `fate` is the reason why the frame was lost.
        """

    def missed(self, pipe: Pipe[Any], now: int) -> None:
        """Observe the loss of frames whose connection closed while they were in transit. This method is called at the
        time when the frames would have arrived.
        """


class Pipe(Generic[T]):
    """One direction of a simulated connection. The pipe delivers items in the order in which they were sent, and
    carries each item together with the item's encoded bytes.

    The `deliver` callback receives a list of the items that arrive at the same time. `in_flight` and `in_flight_bytes`
    count the items that were sent and have been neither lost nor read by the receiver. The sender compares the number
    and size of unread items with its queue limits (ZeroMQ's high-water marks). The attribute `moved_at` is the time of
    the pipe's most recent progress. Progress means that the receiver read an item, or that an item was sent while no
    other items were unread.
    """

    __slots__ = (
        "_batch",
        "_batch_at",
        "_burst",
        "_deliver",
        "_key",
        "_last_arrival",
        "_network",
        "_rule_keys",
        "closed",
        "dst",
        "in_flight",
        "in_flight_bytes",
        "moved_at",
        "name",
        "on_transfer",
        "ordinal",
        "path",
        "src",
    )

    def __init__(
        self, network: Network, path: Path, name: str, src: str, dst: str, deliver: Callable[[list[T]], None]
    ) -> None:
        self._network = network
        self._deliver = deliver
        self._key = DrawKey(network.kernel.seed, name)
        self._rule_keys: dict[str, DrawKey] = {}
        self._batch: list[T] = []
        self._batch_at = -1
        self._last_arrival = 0
        self._burst = 0
        self.path = path
        self.name = name
        self.src = src
        self.dst = dst
        self.ordinal = 0
        self.in_flight = 0
        self.in_flight_bytes = 0
        self.moved_at = 0
        self.closed = False
        self.on_transfer: Callable[[T, int, int], None] | None = None
        """A callback for links with limited bandwidth. The callback receives each item, the time at which the item's
        first byte is sent, and the bandwidth in bytes per second.
        """

    def send(self, item: T, parts: tuple[bytes, ...]) -> bool:
        """Send one item, and return False if the network drops it immediately."""
        path, kernel = self.path, self._network.kernel
        if path.version != self._network.version:
            path.refresh()
        link = path.link
        ordinal = self.ordinal
        self.ordinal = ordinal + 1
        if path.only_delays:
            if not self.in_flight:
                self.moved_at = kernel.now
            self.in_flight += 1
            self.in_flight_bytes += len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
            if not self.closed:
                draw = 0.0 if type(link.delay) is Fixed else self._key.four(ordinal)[1]
                self._enqueue(item, parts, kernel.now + link.delay.sample(draw))
            return True
        loss, delay, twice, shuffle = self._key.four(ordinal)
        fate = FrameFate(link.delay.sample(delay), link.rate)
        if path.rules:
            self._apply_rules(fate, ordinal)
        if not fate.lost and link.loss:
            self._apply_loss(fate, loss)
        if fate.lost:
            kernel.trace.record(self.src, self.dst, fate.lost, *parts)
            self._notify_observer(fate.lost, kernel.now, parts)
            return False
        if twice < link.twice:
            fate.copies += 1
        if shuffle < link.shuffle:
            fate.shuffled = True
        fate.size = sum(map(len, parts))
        if fate.rate is not None:
            queued_bytes = (path.busy_until - kernel.now) * fate.rate // NANOSECONDS
            if link.queue is not None and queued_bytes > link.queue:
                kernel.trace.record(self.src, self.dst, "overflow", *parts)
                return False
        if fate.shuffled:
            fate.delay += self._displacement(ordinal, fate.delay)
        if not self.in_flight:
            self.moved_at = kernel.now
        for _ in range(fate.copies):
            self.in_flight += 1
            self.in_flight_bytes += fate.size
            if path.hold is not None:
                kernel.trace.record(self.src, self.dst, "held", *parts)
                self._notify_observer("held", kernel.now, parts)
            self._transmit(item, parts, fate.delay, fate)
            if fate.copies > 1:
                fate.delay += self._displacement(ordinal, fate.delay)
        return True

    def mark_read(self, count: int, count_bytes: int = 0) -> None:
        """Record that the receiver has read `count` items. If the sender limits the number of unread bytes, pass the
        total size of those items as `count_bytes`.
        """
        self.in_flight -= count
        self.in_flight_bytes -= count_bytes
        self.moved_at = self._network.kernel.now

    def call_after_delivery(self, callback: Callable[[], None], delay: int) -> None:
        """Run the callback after `delay` ns, but not before all sent items have arrived.

        Connections use this method to deliver the end of the stream after the data, as TCP does.
        """
        at = max(self._network.kernel.now + delay, self._last_arrival)
        self._batch_at = -1
        self._last_arrival = at
        self._network.kernel.call_at(at, callback)

    def _apply_rules(self, fate: FrameFate, ordinal: int) -> None:
        for rule in self.path.rules:
            key = self._rule_keys.get(rule.name)
            if key is None:
                key = self._rule_keys[rule.name] = DrawKey(self._network.kernel.seed, f"{self.name}/{rule.name}")
            if rule.action.apply(fate, key.unit(ordinal)):
                rule.hits += 1
            if fate.lost:
                return

    def _apply_loss(self, fate: FrameFate, draw: float) -> None:
        if self._burst <= 0 and draw < self.path.link.loss:
            self._burst = self.path.link.burst
        if self._burst > 0:
            self._burst -= 1
            fate.lost = "lost"

    def _displacement(self, ordinal: int, delay: int) -> int:
        return int(self._key.unit(ordinal | _SECOND_DRAW) * max(2 * delay, _MIN_DISPLACEMENT_NS))

    def _transmit(self, item: T, parts: tuple[bytes, ...], delay: int, fate: FrameFate) -> None:
        self.path.refresh()
        if (hold := self.path.hold) is not None:
            hold._held.append(partial(self._transmit, item, parts, delay, fate))
            return
        if self.closed:
            return
        kernel = self._network.kernel
        sent_at = kernel.now
        if fate.rate is not None:
            begins = max(sent_at, self.path.busy_until)
            sent_at = self.path.busy_until = begins + fate.size * NANOSECONDS // fate.rate
            if self.on_transfer is not None:
                self.on_transfer(item, begins, fate.rate)
        arrival = sent_at + delay
        if fate.shuffled:
            kernel.trace.record(self.src, self.dst, "sent", *parts)
            self._notify_observer("sent", arrival, parts)
            kernel.call_at(arrival, partial(self._arrive, [item]))
        else:
            self._enqueue(item, parts, arrival)

    def _enqueue(self, item: T, parts: tuple[bytes, ...], arrival: int) -> None:
        """Schedule an item to arrive at the time `arrival`, but not before the items that were sent earlier."""
        kernel = self._network.kernel
        kernel.trace.record(self.src, self.dst, "sent", *parts)
        if arrival < self._last_arrival:
            arrival = self._last_arrival
        if self._network.observer is not None:
            self._notify_observer("sent", arrival, parts)
        if arrival == self._batch_at and arrival > kernel.now:
            # The item is queued behind a slower one, so both are read together, as on a TCP stream.
            self._batch.append(item)
            return
        self._last_arrival = self._batch_at = arrival
        self._batch = [item]
        kernel.call_at(arrival, partial(self._arrive, self._batch))

    def _arrive(self, items: list[T]) -> None:
        if not self.closed:
            self._deliver(items)
        elif self._network.observer is not None:
            self._network.observer.missed(self, self._network.kernel.now)

    def _notify_observer(self, fate: str, arrival: int, parts: tuple[bytes, ...]) -> None:
        observer = self._network.observer
        if observer is not None:
            observer.frame(self, self._network.kernel.now, fate, arrival, parts)


class Network:
    """All hosts, links and fault rules of one simulation."""

    def __init__(self, kernel: Clock) -> None:
        self.kernel = kernel
        self.observer: Observer | None = None
        self.version = 0
        self.loopback = Link(LOOPBACK)
        """The link settings for traffic between processes on the same host, which may only be changed before the
        simulation starts.
        """
        self.default_link = Link()
        """The link settings for hosts that have not been configured with `link`. These default settings may only be
        changed before the simulation starts.
        """
        self._zones: dict[str, str] = {}
        self._groups: dict[str, str] = {}
        self._links: list[tuple[Ends, Link]] = []
        self._rules: dict[str, Rule] = {}
        self._paths: dict[tuple[str, str], Path] = {}
        self._listeners: dict[object, Callable[[], None]] = {}
        self._rules_added = 0

    # -- hosts --------------------------------------------------------------------------------------------------------

    def add_host(self, name: str, zone: str = "", part_of: str = "") -> None:
        """Add a host to the network. Adding the same host again is allowed only if the host is given the same zone as
        before.

        `part_of` names a group that the host belongs to. Link settings and faults can use the group's name to select
        all hosts in the group. The wildcard `*` does not match traffic between two hosts of the same group.
        """
        if self._zones.setdefault(name, zone) != zone:
            raise BadRequest(f"host {name!r} is in zone {self._zones[name]!r}, not in {zone!r}")
        if part_of:
            self._groups[name] = part_of

    def has_host(self, name: str) -> bool:
        """Whether a host of that name was added."""
        return name in self._zones

    @property
    def hosts(self) -> dict[str, str]:
        """The name and zone of each host, in the order in which the hosts were added to the network."""
        return dict(self._zones)

    def path(self, src: str, dst: str) -> Path:
        """Return the network path from the host `src` to the host `dst`. Both hosts must already have been added to the
        network.
        """
        path = self._paths.get((src, dst))
        if path is None:
            for name in (src, dst):
                self._check_host(name)
            path = self._paths[src, dst] = Path(self, src, dst)
        path.refresh()
        return path

    def pipe(
        self, src: tuple[str, str], dst: tuple[str, str], name: str, deliver: Callable[[list[T]], None]
    ) -> Pipe[T]:
        """Create one direction of a connection from `src` to `dst`. Each of these two arguments is a (host, process)
        pair.

        `name` must be unique, because it seeds the random delays and losses of the connection.
        """
        return Pipe(self, self.path(src[0], dst[0]), name, src[1], dst[1], deliver)

    # -- links and rules ----------------------------------------------------------------------------------------------

    def link(self, ends: Ends, link: Link) -> None:
        """Set the delay, loss and bandwidth of the links that `ends` selects. If several calls select the same link,
        the last call wins.
        """
        self._check_ends(ends)
        self._links.append((ends, link))
        self.version += 1

    def add_rule(self, ends: Ends, action: Action, name: str = "") -> Rule:
        """Inject a fault on the links that `ends` selects, until `remove_rule` removes the returned rule.

        The argument `name` is used to seed the fault's random number generator. If `name` is omitted, a name is
        generated from a serial number.
        """
        self._check_ends(ends)
        self._rules_added += 1
        name = name or f"rule-{self._rules_added}"
        if name in self._rules:
            raise BadRequest(f"a rule named {name!r} is already active")
        rule = self._rules[name] = Rule(name=name, ends=ends, action=action)
        self.kernel.trace.record(ends.src, ends.dst, f"rule {name} {action!r}")
        self._changed()
        return rule

    @property
    def has_rules(self) -> bool:
        return bool(self._rules)

    def rule_named(self, name: str) -> Rule:
        return self._rules[name]

    def remove_rule(self, rule: Rule) -> None:
        """Remove a fault rule, and send any frames that the rule held back, in their original order. Removing a rule
        twice has no effect.
        """
        if not rule.active:
            return
        rule.active = False
        del self._rules[rule.name]
        self.kernel.trace.record(rule.ends.src, rule.ends.dst, f"lifted {rule.name}")
        self._changed()
        held, rule._held = rule._held, []
        for transmit in held:
            transmit()

    def is_connected(self, src: str, dst: str) -> bool:
        """Return whether traffic can flow both ways between two hosts. Heartbeats and handshakes need both directions
        to work.
        """
        return not self.path(src, dst).cuts and not self.path(dst, src).cuts

    def count_partition_hit(self, src: str, dst: str) -> None:
        """Record that a connection between two hosts broke or could not be established. The failure is counted once for
        each network partition that separates the two hosts.
        """
        for rule in self.path(src, dst).cuts + self.path(dst, src).cuts:
            rule.hits += 1

    def on_change(self, owner: object, listener: Callable[[], None] | None) -> None:
        """Call `listener` whenever a fault rule is installed or removed. If `listener` is None, remove the listener
        that was registered earlier for the same `owner`.
        """
        if listener is None:
            self._listeners.pop(owner, None)
        else:
            self._listeners[owner] = listener

    # -- for paths -----------------------------------------------------------------------------------------------

    def link_between(self, src: str, dst: str) -> Link:
        if src == dst:
            return self.loopback
        return next((link for ends, link in reversed(self._links) if self.selects(ends, src, dst)), self.default_link)

    def rules_between(self, src: str, dst: str) -> tuple[Rule, ...]:
        if src == dst:
            return ()
        return tuple(rule for rule in self._rules.values() if self.selects(rule.ends, src, dst))

    def selects(self, ends: Ends, src: str, dst: str) -> bool:
        """Return whether the host patterns in `ends` select traffic from the host `src` to the host `dst`."""
        if src in self._groups and self._groups[src] == self._groups.get(dst) and "*" in (ends.src, ends.dst):
            return False
        if self._matches(ends.src, src) and self._matches(ends.dst, dst):
            return True
        return ends.both and self._matches(ends.src, dst) and self._matches(ends.dst, src)

    def _matches(self, pattern: str, host: str) -> bool:
        if host.startswith(SERVICE_PREFIX):
            return pattern == host
        if pattern in ("*", host) or pattern == self._groups.get(host):
            return True
        return pattern.startswith("zone:") and self._zones[host] == pattern[5:]

    def _changed(self) -> None:
        self.version += 1
        for listener in list(self._listeners.values()):
            listener()

    def _check_ends(self, ends: Ends) -> None:
        for pattern in (ends.src, ends.dst):
            if pattern.startswith("zone:"):
                zones = list(self._zones.values())
                if pattern[5:] not in zones:
                    raise BadRequest(f"no host is in {pattern}{did_you_mean(pattern[5:], zones)}")
            elif pattern != "*" and pattern not in self._groups.values() and not pattern.startswith(SERVICE_PREFIX):
                self._check_host(pattern)

    def _check_host(self, name: str) -> None:
        if name not in self._zones:
            raise BadRequest(f"no host is named {name!r}{did_you_mean(name, self._zones)}")
