"""Simulated links, and the rules through which faults affect them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from palm.errors import BadRequest
from palm.sim.draws import Fixed, LogNormal, Uniform
from palm.sim.kernel import Kernel
from palm.sim.network import Action, Cut, Ends, Hold, Link, Lose, Network, Pipe, Shuffle, Slow, Throttle, Twice
from tests.support.partitions import heal, partition


class Wire:
    """Two hosts with a pipe between them, and the (time, item) pairs that it delivered."""

    def __init__(self, link: Link = Link(Fixed(1000)), seed: int = 7) -> None:
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel)
        for name, zone in (("a", "left"), ("b", "right"), ("c", "right")):
            self.network.add_host(name, zone)
        self.network.link(Ends("*", "*"), link)
        self.arrived: list[tuple[int, int]] = []
        self.pipe: Pipe[int] = self.network.pipe(("a", "a"), ("b", "b"), "pipe", self.on_items)

    def on_items(self, items: list[int]) -> None:
        self.pipe.mark_read(len(items))
        self.arrived += [(self.kernel.now, item) for item in items]

    def send(self, count: int, gap: int = 0, size: int = 1) -> None:
        for item in range(count):
            self.pipe.send(item, (bytes(size),))
            if gap:
                self.kernel.run(self.kernel.now + gap)

    @property
    def items(self) -> list[int]:
        return [item for _, item in self.arrived]


def test_delay_is_per_frame_and_order_is_kept() -> None:
    """Frames travel in parallel, but a fast frame waits for a slower one ahead of it."""
    wire = Wire(Link(LogNormal(1_000_000, 50_000_000)))
    wire.send(500, gap=10_000)
    wire.kernel.run()
    moments = [moment for moment, _ in wire.arrived]
    assert wire.items == list(range(500))
    assert moments == sorted(moments) and moments[-1] < 500 * 1_000_000


def test_losing_a_frame_does_not_affect_other_frames() -> None:
    """Randomness is keyed by the send's ordinal, so all other frames arrive at the same times."""
    delay = Link(Uniform(1000, 2000))
    whole, holed = Wire(delay), Wire(delay)
    whole.send(100, gap=10_000)
    for item in range(100):
        rule = partition(holed.network, "a", "b") if item == 50 else None
        holed.pipe.send(item, (b"x",))
        if rule is not None:
            holed.network.remove_rule(rule)
        holed.kernel.run(holed.kernel.now + 10_000)
    whole.kernel.run()
    holed.kernel.run()
    assert holed.arrived == [(moment, item) for moment, item in whole.arrived if item != 50]


def test_loss_follows_its_probability_and_burst_length() -> None:
    """`loss` is the probability that a burst starts, and a burst drops that many consecutive frames."""
    single = Wire(Link(Fixed(1000), loss=0.1))
    single.send(10_000)
    single.kernel.run()
    assert len(single.arrived) == pytest.approx(9_000, rel=0.02)
    burst = Wire(Link(Fixed(1000), loss=0.01, burst=5))
    burst.send(10_000)
    burst.kernel.run()
    missing = sorted(set(range(10_000)) - set(burst.items))
    runs = [n for n in missing if n - 1 not in missing]
    assert len(runs) > 20 and all(set(range(n, min(n + 5, 10_000))) <= set(missing) for n in runs)


def test_fractional_burst_is_rounded_up() -> None:
    fractional, whole = (Wire(Link(Fixed(1000), loss=0.05, burst=burst)) for burst in (2.5, 3))
    for wire in (fractional, whole):
        wire.send(500)
        wire.kernel.run()
    assert fractional.items == whole.items


def test_link_can_duplicate_and_reorder_frames() -> None:
    """No frame is lost."""
    wire = Wire(Link(Uniform(1000, 2000), twice=0.2, shuffle=0.2))
    wire.send(1000, gap=1000)
    wire.kernel.run()
    assert set(wire.items) == set(range(1000))
    assert len(wire.items) == pytest.approx(1200, abs=60)
    assert wire.items != sorted(wire.items)
    assert wire.pipe.in_flight == 0


def test_rate_limit_queues_frames() -> None:
    """Frames of 1,000 bytes at 1 MB/s leave one millisecond apart."""
    wire = Wire(Link(Fixed(0), rate=1_000_000))
    wire.send(10, size=1000)
    wire.kernel.run()
    assert [moment for moment, _ in wire.arrived] == [1_000_000 * n for n in range(1, 11)]


def test_last_matching_link_wins_and_zones_match_their_hosts() -> None:
    """A host's link to itself is loopback."""
    network = Wire().network
    network.link(Ends("zone:left", "zone:right", both=True), Link(Fixed(5)))
    network.link(Ends("a", "c"), Link(Fixed(6)))
    delay: Callable[[str, str], int] = lambda src, dst: network.path(src, dst).link.delay.sample(0.5)  # noqa: E731
    assert (delay("a", "b"), delay("b", "a"), delay("a", "c"), delay("c", "a"), delay("b", "c")) == (5, 5, 6, 5, 1000)
    assert delay("a", "a") == 30_000


def test_cut_drops_only_frames_sent_while_it_is_active() -> None:
    """A frame that is already in transit still arrives."""
    wire = Wire()
    wire.send(1)
    rule = partition(wire.network, "a", "b")
    assert wire.pipe.send(1, (b"",)) is False
    wire.network.remove_rule(rule)
    assert wire.pipe.send(2, (b"",)) is True
    wire.kernel.run()
    assert wire.items == [0, 2] and rule.hits == 1


def test_one_way_cut_leaves_the_other_direction_open() -> None:
    """Heartbeats fail both ways, because they need a round trip."""
    wire = Wire()
    back: list[int] = []
    pipe: Pipe[int] = wire.network.pipe(("b", "b"), ("a", "a"), "back", back.extend)
    partition(wire.network, "a", "b", both=False)
    wire.send(1)
    pipe.send(1, (b"",))
    wire.kernel.run()
    assert not wire.arrived and back == [1]
    assert (
        not wire.network.is_connected("a", "b")
        and not wire.network.is_connected("b", "a")
        and wire.network.is_connected("a", "c")
    )


def test_held_frames_arrive_in_order_once_the_rule_is_lifted() -> None:
    """Nothing is lost, nothing arrives early, and later frames come after them."""
    wire = Wire()
    rule = wire.network.add_rule(Ends("a", "b"), Hold())
    wire.send(5)
    wire.kernel.run(1_000_000)
    assert not wire.arrived and wire.pipe.in_flight == 5
    wire.network.remove_rule(rule)
    wire.network.remove_rule(rule)
    wire.pipe.send(5, (b"",))
    wire.kernel.run()
    assert wire.items == [0, 1, 2, 3, 4, 5] and rule.hits == 5 and wire.arrived[0][0] == 1_001_000


@pytest.mark.parametrize("lifted_first", [0, 1])
def test_overlapping_holds_last_until_both_are_lifted(lifted_first: int) -> None:
    wire, rules = Wire(), []
    for item in range(2):
        rules.append(wire.network.add_rule(Ends("a", "b"), Hold()))
        wire.pipe.send(item, (b"",))
    wire.network.remove_rule(rules.pop(lifted_first))
    wire.pipe.send(2, (b"",))
    wire.kernel.run()
    assert not wire.arrived
    wire.network.remove_rule(rules.pop())
    wire.kernel.run()
    assert wire.items == [0, 1, 2]


@pytest.mark.parametrize(
    ("action", "arrived", "affected"),
    [
        (Slow(Fixed(5000)), 1000, 1000),
        (Lose(0.5), 500, 500),
        (Twice(0.5), 1500, 500),
        (Shuffle(0.5), 1000, 500),
        (Throttle(1_000_000_000), 1000, 1000),
        (Slow(Fixed(0)), 1000, 0),
        (Lose(0.0), 1000, 0),
        (Cut(), 0, 1000),
    ],
)
def test_each_rule_counts_the_frames_that_it_changed(action: Action, arrived: int, affected: int) -> None:
    wire = Wire()
    rule = wire.network.add_rule(Ends("a", "b"), action)
    wire.send(1000)
    wire.kernel.run()
    assert len(wire.arrived) == pytest.approx(arrived, abs=60) and rule.hits == pytest.approx(affected, abs=60)


def test_two_rules_are_independent() -> None:
    """Two rules that each drop half leave a quarter. Removing one does not change the other's choices."""
    both, one = Wire(), Wire()
    for wire, names in ((both, ["x", "y"]), (one, ["y"])):
        for name in names:
            wire.network.add_rule(Ends("a", "b"), Lose(0.5), name)
        wire.send(1000)
        wire.kernel.run()
    assert len(both.items) == pytest.approx(250, abs=50)
    assert set(both.items) < set(one.items)


def test_closed_pipe_delivers_nothing() -> None:
    """Frames in transit are lost."""
    wire = Wire()
    wire.send(3)
    wire.pipe.closed = True
    wire.kernel.run()
    assert not wire.arrived


def test_removing_all_rules_restores_the_link() -> None:
    wire = Wire()
    partition(wire.network, "a", "*")
    wire.network.add_rule(Ends("*", "b"), Hold())
    heal(wire.network)
    wire.send(1)
    wire.kernel.run()
    assert wire.items == [0] and wire.network.rules_between("a", "b") == ()


@pytest.mark.parametrize(
    ("make", "error_text"),
    [
        (lambda network: partition(network, "a", "bb"), r"no host is named 'bb'"),
        (lambda network: partition(network, "zone:rigth", "a"), r"no host is in zone:rigth \(did you mean 'right'"),
        (lambda network: network.link(Ends("x", "y"), Link()), "no host is named 'x'"),
        (lambda network: network.add_host("a", "right"), "is in zone 'left', not in 'right'"),
        (
            lambda network: (partition(network, "a", "b", name="n"), partition(network, "a", "c", name="n")),
            "is already active",
        ),
        (lambda network: Link(loss=1.5), "loss must be a probability from 0 to 1, not 1.5"),
        (lambda network: Link(rate=0), "rate must be greater than 0"),
        (lambda network: Link(burst=0), "burst must be at least 1"),
        (lambda network: Throttle(0), "rate must be greater than 0"),
        (lambda network: Ends.parse("a - b"), "a link is written `a -> b`"),
    ],
)
def test_invalid_network_settings_are_rejected(make, error_text: str) -> None:  # type: ignore[no-untyped-def]
    """The `BadRequest` names the problem, such as an unknown host or a probability above 1."""
    with pytest.raises(BadRequest, match=error_text):
        make(Wire().network)


def test_ends_are_parsed_from_text() -> None:
    """`a -> b` is one direction, and `zone:x <-> *` is both."""
    assert Ends.parse("a -> b") == Ends("a", "b")
    assert Ends.parse(" zone:x<->* ") == Ends("zone:x", "*", both=True)
