"""The settings of a simulated transport, and its interface to the process that owns it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from palm.core.limits import MAX_FRAME_BYTES, QUEUED_BYTES
from palm.ports.host import Timer
from palm.sim.kernel import Kernel
from palm.sim.processor import Processor


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """The limits of a simulated transport. Times are in seconds."""

    hold_when_refused: bool = False
    hold_frames: int = 1000
    connect_timeout_s: float = 2.0
    high_water_frames: int = 2000
    """The maximum number of unread frames in one direction of a connection. The default is the sum of ZeroMQ's queue
    limits (high-water marks) at the two ends of a connection. Each end has a limit of 1,000.
    """
    high_water_bytes: int = QUEUED_BYTES
    """The maximum number of bytes queued for one peer, including frames that wait for a connection."""
    max_frame_bytes: int = MAX_FRAME_BYTES
    drain: int = 256


class Process(Protocol):
    """The interface that a transport needs from the simulated process that owns it."""

    kernel: Kernel
    name: str
    machine: str
    """The name of the simulated machine on which the process runs."""
    incarnation: int
    frozen: bool

    @property
    def processor(self) -> Processor | None: ...

    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_at(self, when: int, callback: Callable[[], None]) -> Timer: ...
    def now(self) -> int: ...
    def call_next(self, callback: Callable[[], None]) -> None: ...
    def perform(self, callback: Callable[[], None]) -> None: ...
    def rng(self, name: str, ordinal: int = 0) -> Random: ...
