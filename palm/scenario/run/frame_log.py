"""Records the sender, receiver and outcome of every network frame in a simulated run, for the HTML report."""

from __future__ import annotations

from typing import Any, Callable, Mapping, NamedTuple, cast

from palm.core.message import Frame, JobId
from palm.scenario.run.steps import Script
from palm.scenario.script import Step
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.network import Pipe
from palm.sim.timeline.model import Timeline

MAX_FRAMES = 400_000
"""The maximum number of network frames that are recorded; further frames are only counted. The HTML report stays
responsive with this many frames, but would fail to open with ten times as many.
"""

BROKEN = "broken"
"""The label that the report shows for a network frame that was lost because its connection broke during delivery."""


class LoggedFrame(NamedTuple):
    """A record of one frame that was sent over a simulated network link."""

    at: int
    src: str
    dst: str
    fate: str
    """The outcome of sending the frame: `sent` normally, and one of `held`, `cut` or `lost` if a network fault stopped
    the frame.
    """
    arrival: int
    pipe: str
    parts: Frame


class FrameLog:
    """Records the network traffic of one simulated run, for the HTML report.

    Call the `finish` method before the simulation is closed, so that the log can collect the job names and fault
    targets that the report also needs.
    """

    def __init__(self, *, max_frames: int = MAX_FRAMES, record: Callable[[Cluster], Timeline] | None = None) -> None:
        """Create an empty log. If the function `record` is given, the log uses that function to record a timeline of
        the operations that user code performs, in addition to the network frames.
        """
        self.timeline: Timeline | None = None
        self._record = record
        self.omitted = 0
        self.jobs: Mapping[JobId, str] = {}
        self.targets: Mapping[str, tuple[str, ...]] = {}
        """The names of the server instances that each step of the scenario's script affected."""
        self._max_frames = max_frames
        self._frames: list[LoggedFrame] = []
        self._missed: dict[tuple[str, int], None] = {}

    def begin(self, cluster: Cluster) -> None:
        cluster.world.network.observer = self
        self.timeline = None if self._record is None else self._record(cluster)

    def on_step(self, step: Step) -> None:
        if self.timeline is not None:
            self.timeline.note(f"the script's step `{step.id}` injected `{step.action_name}`", is_fault=True)

    def frame(self, pipe: Pipe[Any], now: int, fate: str, arrival: int, parts: tuple[bytes, ...]) -> None:
        if len(self._frames) == self._max_frames:
            self.omitted += 1
            return
        self._frames.append(LoggedFrame(now, pipe.src, pipe.dst, fate, arrival, pipe.name, cast(Frame, parts)))

    def missed(self, pipe: Pipe[Any], now: int) -> None:
        self._missed[pipe.name, now] = None

    def finish(self, cluster: Cluster, script: Script[SimInstance]) -> None:
        self.jobs = dict(cluster.recorder.jobs)
        self.targets = script.target_names()
        if self.timeline is not None:
            self.timeline.stop()

    @property
    def frames(self) -> list[LoggedFrame]:
        """All frames, in the order in which they were sent."""
        return [
            frame._replace(fate=BROKEN)
            if frame.fate == "sent" and (frame.pipe, frame.arrival) in self._missed
            else frame
            for frame in self._frames
        ]
