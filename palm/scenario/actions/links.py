"""Network faults: partitions, delays, lost or reordered frames, and connection resets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.report_text import ReportText
from palm.scenario.distributions import DELAY
from palm.scenario.parsers import BANDWIDTH, DURATION, PROBABILITY, FieldKey, scalar
from palm.scenario.primitives import (
    ActionResult,
    ConnectionFaults,
)
from palm.scenario.targets import (
    LINK_PATTERN,
    parse_link,
)
from palm.sim import network
from palm.sim.draws import Distribution

LINK = scalar("a link such as one -> two or zone:a <-> registry", parse_link, pattern=LINK_PATTERN)
SERVICE_CUT_TEXT = ReportText("{} was cut", "transmission had to wait", "transmissions had to wait")


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """Drops all traffic on the selected network links, without notifying either end. The partition lasts until a `heal`
    action ends it, its `for` duration expires, or the scenario's fault-free final phase begins.

    One end may be a service of `world.services`. Its traffic is not dropped, but waits until the partition ends.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "{} was cut", "frame was lost or connection broken", "frames were lost or connections broken"
    )
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Cut()


@dataclass(frozen=True, slots=True, kw_only=True)
class Heal:
    """Ends all network faults on the selected links, or on all links if the key `link` is omitted."""

    report_text: ClassVar[ReportText] = ReportText("the faults on {} were healed", "fault", "faults")
    link: Annotated[network.Ends | None, FieldKey("link", LINK)] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """Holds back all frames on the selected network links until the fault ends, and then delivers them in order."""

    report_text: ClassVar[ReportText] = ReportText("frames on {} were held", "frame was held", "frames were held")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def link_action(self) -> network.Action:
        return network.Hold()


@dataclass(frozen=True, slots=True, kw_only=True)
class Slow:
    """Delays each frame on the selected network links. The key `by` gives the delay, as a fixed time or a
    distribution.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was slow", "frame was delayed", "frames were delayed")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    delay: Annotated[Distribution, FieldKey("by", DELAY)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Slow(self.delay)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseFrames:
    """Drops frames on the selected network links at random, each with the probability given by the key `chance`."""

    report_text: ClassVar[ReportText] = ReportText("{} lost frames", "frame was lost", "frames were lost")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    probability: Annotated[float, FieldKey("chance", PROBABILITY)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Lose(self.probability)


@dataclass(frozen=True, slots=True, kw_only=True)
class Duplicate:
    """Duplicates frames on the selected network links at random, each with the probability given by the key
    `chance`.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "{} duplicated frames", "frame was duplicated", "frames were duplicated"
    )
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    probability: Annotated[float, FieldKey("chance", PROBABILITY)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Twice(self.probability)


@dataclass(frozen=True, slots=True, kw_only=True)
class Shuffle:
    """Reorders frames on the selected network links. The key `chance` is the probability that a frame may be overtaken
    by later frames.
    """

    report_text: ClassVar[ReportText] = ReportText("{} shuffled frames", "frame was reordered", "frames were reordered")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    probability: Annotated[float, FieldKey("chance", PROBABILITY)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Shuffle(self.probability)


@dataclass(frozen=True, slots=True, kw_only=True)
class Throttle:
    """Limits the bandwidth of the selected network links to the value of the key `rate`."""

    report_text: ClassVar[ReportText] = ReportText("{} was throttled", "frame hit the limit", "frames hit the limit")
    link: Annotated[network.Ends, FieldKey("link", LINK)]
    rate: Annotated[int, FieldKey("rate", BANDWIDTH)]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def link_action(self) -> network.Action:
        return network.Throttle(self.rate)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reset:
    """Resets the connections on the selected network links. Data in transit is lost, and both ends reconnect
    automatically.
    """

    report_text: ClassVar[ReportText] = ReportText("the connections on {} broke", "connection", "connections")
    link: Annotated[network.Ends, FieldKey("link", LINK)]

    def inject(self, connections: ConnectionFaults) -> ActionResult:
        return connections.reset(self.link)
