"""Network faults: partitions, delays, lost or reordered frames, and connection resets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.told import Told
from palm.scenario.distributions import DELAY
from palm.scenario.forms import BANDWIDTH, CHANCE, DURATION, FieldKey, scalar
from palm.scenario.names import (
    LINK_PATTERN,
    parse_link,
)
from palm.scenario.primitives import (
    ConnectionFaults,
    Done,
)
from palm.sim import network
from palm.sim.draws import Distribution

LINK = scalar("a link such as one -> two or zone:a <-> registry", parse_link, pattern=LINK_PATTERN)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """Partitions the link without notifying either end. Lasts until a `heal` step, the end of `for`, or the fault-free
    final phase of the run.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told(
        "{} was cut", "frame was lost or connection broken", "frames were lost or connections broken"
    )
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Cut()


@dataclass(frozen=True, slots=True, kw_only=True)
class Heal:
    """Ends all faults on the given links, or on all links if `link` is omitted."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the faults on {} were healed", "fault", "faults")
    link: Annotated[network.Ends | None, FieldKey("link", LINK)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """Delays all frames on the links until the fault ends, and then delivers them in order."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("frames on {} were held", "frame was held", "frames were held")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def rule(self) -> network.Action:
        return network.Hold()


@dataclass(frozen=True, slots=True, kw_only=True)
class Slow:
    """Adds a delay, sampled from `by`, to each frame."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} was slow", "frame was delayed", "frames were delayed")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    by: Annotated[Distribution, FieldKey("by", DELAY)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Slow(self.by)


@dataclass(frozen=True, slots=True, kw_only=True)
class Lose:
    """Drops each frame with probability `chance`."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} lost frames", "frame was lost", "frames were lost")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    chance: Annotated[float, FieldKey("chance", CHANCE)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Lose(self.chance)


@dataclass(frozen=True, slots=True, kw_only=True)
class Twice:
    """Duplicates each frame with probability `chance`."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} duplicated frames", "frame was duplicated", "frames were duplicated")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    chance: Annotated[float, FieldKey("chance", CHANCE)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Twice(self.chance)


@dataclass(frozen=True, slots=True, kw_only=True)
class Shuffle:
    """Reorders frames: later frames may overtake each frame with probability `chance`."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} shuffled frames", "frame was reordered", "frames were reordered")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    chance: Annotated[float, FieldKey("chance", CHANCE)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Shuffle(self.chance)


@dataclass(frozen=True, slots=True, kw_only=True)
class Throttle:
    """Limits the bandwidth of the links to `rate` bytes per second."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} was throttled", "frame hit the limit", "frames hit the limit")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    rate: Annotated[int, FieldKey("rate", BANDWIDTH)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def rule(self) -> network.Action:
        return network.Throttle(self.rate)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reset:
    """Resets the connections on these links. Data in transit is lost, and the peers reconnect automatically."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the connections on {} broke", "connection", "connections")
    link: Annotated[network.Ends, FieldKey("link", LINK)]

    def begin(self, connections: ConnectionFaults) -> Done:
        return connections.reset(self.link)
