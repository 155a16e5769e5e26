"""Descriptions of simulated network links and of the faults that affect their frames.

The classes in this module only describe links and faults. `palm.sim.network` tracks which faults apply to which links.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from palm.errors import BadRequest
from palm.sim.draws import Distribution, Fixed

SERVICE_PREFIX = "service "
"""Marks the end of a link that is an external service. Neither `*` nor a zone selects such an end."""


@dataclass(frozen=True, slots=True)
class Link:
    """The normal behaviour of a simulated network link, for `Simulation.link`.

    Args:
        delay: The distribution of one-way delays. The default is a fixed 0.1 ms.
        loss: The probability, per frame, that a burst of losses starts.
        burst: The number of consecutive frames lost in each burst.
        twice: The probability that a frame is duplicated.
        shuffle: The probability that a frame arrives out of order.
        rate: The bandwidth in bytes per second, or None for no limit.
        queue: The number of bytes that can wait for bandwidth before frames are dropped, or None for no limit.

    Raises:
        palm.errors.BadRequest: A value is out of range.
    """

    delay: Distribution = Fixed(100_000)
    loss: float = 0.0
    burst: int = 1
    twice: float = 0.0
    shuffle: float = 0.0
    rate: int | None = None
    queue: int | None = None

    def __post_init__(self) -> None:
        for name, chance in (("loss", self.loss), ("twice", self.twice), ("shuffle", self.shuffle)):
            if not 0.0 <= chance <= 1.0:
                raise BadRequest(f"{name} must be a probability from 0 to 1, not {chance}")
        if self.burst < 1:
            raise BadRequest(f"burst must be at least 1 frame, not {self.burst}")
        if self.rate is not None and self.rate <= 0:
            raise BadRequest(f"rate must be greater than 0 bytes/s, not {self.rate}")


@dataclass(frozen=True, slots=True)
class Ends:
    """Selects the links from hosts matching `src` to hosts matching `dst`, and the reverse links if `both` is set.

    Each of `src` and `dst` is a host name, `zone:NAME` or `*`. Traffic within one host is never selected.
    """

    src: str
    dst: str
    both: bool = False

    @classmethod
    def parse(cls, text: str) -> Ends:
        """Parse `a -> b` or `a <-> b`."""
        for arrow, both in (("<->", True), ("->", False)):
            src, found, dst = text.partition(arrow)
            if found and src.strip() and dst.strip():
                return cls(src.strip(), dst.strip(), both)
        raise BadRequest(f"a link is written `a -> b` or `a <-> b`, not {text!r}")


@dataclass(eq=False, slots=True)
class Rule:
    """A network fault that applies to some links until it is removed.

    The `hits` attribute counts the frames and connections that the fault affected, so that a test can detect a fault
    that had no effect.
    """

    name: str
    ends: Ends
    action: Action
    hits: int = 0
    active: bool = True
    _held: list[Callable[[], object]] = field(default_factory=list)

    def on_removal(self, callback: Callable[[], object]) -> None:
        """Internal: call `callback` when the fault ends."""
        self._held.append(callback)


@dataclass(eq=False, slots=True)
class FrameFate:
    """The delay, loss and duplication of one network frame, as decided by its link's settings and by any active
    faults.
    """

    delay: int
    rate: int | None
    size: int = 0
    copies: int = 1
    shuffled: bool = False
    lost: str = ""


class Action(Protocol):
    """The effect of a network fault on one frame.

    The `apply` method decides what happens to the frame, based on the argument `draw`, a random number in [0, 1). The
    method returns whether the fault affected the frame.
    """

    def apply(self, fate: FrameFate, draw: float) -> bool: ...


@dataclass(frozen=True, slots=True)
class Cut:
    """A network fault that drops every frame."""

    def apply(self, fate: FrameFate, draw: float) -> bool:
        fate.lost = "cut"
        return True


@dataclass(frozen=True, slots=True)
class Lose:
    """A network fault that drops each frame with the probability `chance`, while the connection stays up."""

    chance: float

    def apply(self, fate: FrameFate, draw: float) -> bool:
        if draw < self.chance:
            fate.lost = "lost"
            return True
        return False


@dataclass(frozen=True, slots=True)
class Hold:
    """A network fault that holds frames back, and releases them in order when the fault ends."""

    def apply(self, fate: FrameFate, draw: float) -> bool:
        return True  # the `Pipe` stores the frame in the rule


@dataclass(frozen=True, slots=True)
class Slow:
    """A network fault that adds a random delay to each frame."""

    by: Distribution

    def apply(self, fate: FrameFate, draw: float) -> bool:
        extra = self.by.sample(draw)
        fate.delay += extra
        return extra > 0


@dataclass(frozen=True, slots=True)
class Twice:
    """A network fault that duplicates each frame with the probability `chance`."""

    chance: float

    def apply(self, fate: FrameFate, draw: float) -> bool:
        if draw < self.chance:
            fate.copies += 1
            return True
        return False


@dataclass(frozen=True, slots=True)
class Shuffle:
    """A network fault that delivers each frame out of order with the probability `chance`."""

    chance: float

    def apply(self, fate: FrameFate, draw: float) -> bool:
        if draw < self.chance:
            fate.shuffled = True
            return True
        return False


@dataclass(frozen=True, slots=True)
class Throttle:
    """A network fault that limits a link's bandwidth to `rate` bytes per second."""

    rate: int

    def __post_init__(self) -> None:
        if self.rate <= 0:
            raise BadRequest(f"throttle: rate must be greater than 0 bytes/s, not {self.rate}")

    def apply(self, fate: FrameFate, draw: float) -> bool:
        fate.rate = self.rate if fate.rate is None else min(fate.rate, self.rate)
        return True
