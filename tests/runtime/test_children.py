"""How work is assigned to child processes, and when they are killed. The tests play the part of the children."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import pytest

import palm
from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Batch, Direction, Failure, Header, JobId, Peer, Status
from palm.core.route import parse_route
from palm.errors import BadRequest
from palm.ports.child import ChildConfig, ChildMessages, Parent
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.invoke import CHILD_EXIT_TIMEOUT_NS, Invoker
from palm.runtime.user_code.runner import Raised
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World

JOB = JobId(Peer("client-000000000"), 7, 1)
MS = 1_000_000


class Process:
    """A fake `palm.ports.child.Child`."""

    def __init__(self, scene: Scene, parent: Parent) -> None:
        self.name = f"process {len(scene.children)}"
        self.parent = parent
        self.messages: Sequence[ChildMessages] = ()
        self.sizes: Sequence[int] | None = None
        self.commands: list[tuple[str, float]] = []
        """The commands that it received other than work, with their times in seconds."""
        self._scene = scene

    @property
    def payloads(self) -> list[Any]:
        return [payload for one in self.messages for payload in one.batch.payloads]

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        self.messages, self.sizes = messages, sizes

    def withdraw_unstarted(self) -> int:
        self.commands.append(("take back", self._scene.now_s))
        return 0

    def cancel(self, notice: object) -> None:
        """Ignored, as by a child in another language."""

    def kill(self) -> None:
        self.commands.append(("kill", self._scene.now_s))
        self._scene.host.call_soon(lambda: self.parent.on_died("was killed"))

    def end(self) -> None:
        self.commands.append(("end", self._scene.now_s))

    def finish(self, took: int = 0, outcome: object = None) -> None:
        """Finish all current work after `took` ns, using the payloads as results."""
        given, self.messages = self.payloads, ()
        self.parent.on_ended(given if outcome is None else [outcome] * len(given), took, is_idle=True)


class Scene:
    def __init__(self, *, starts: bool = True, in_order: bool = False, **options: Any) -> None:
        self.world = World(7)
        self.host = self.world.host("me")
        self.children: list[Process] = []
        self.finished: list[Finished] = []
        self.warned: list[str] = []
        self.ring = LogRing()
        self._is_batched = "batch" in options

        @palm.function(process=True, **options)
        def f(payload: Any) -> Any:
            raise AssertionError("it runs elsewhere")

        self.invoker = Invoker(
            self.host,
            server="one",
            peer=Peer("server-000000000"),
            functions={"f": f},
            hooks={"on_term": f},
            post=lambda *events: self.finished.extend(events),
            in_order=in_order,
            ring=self.ring,
            start_child=self._start if starts else None,
            warn=self.warned.append,
        )

    def _start(self, config: ChildConfig, parent: Parent) -> Process:
        self.children.append(Process(self, parent))
        return self.children[-1]

    @property
    def now_s(self) -> float:
        return round(self.host.now() / NANOSECONDS, 6)

    def invoke(
        self,
        *payloads: bytes,
        within_s: float | None = None,
        at_most_once: bool = False,
        direction: Direction = Direction.NONE,
        tries: int = 0,
        early: bool = False,
    ) -> None:
        header = Header(JOB, parse_route("one.f"), 0, at_most_once=at_most_once, direction=direction, early=early)
        batch = Batch(header, 0, list(range(len(payloads))), list(payloads), tries=tries)
        expires = None if within_s is None else self.host.now() + round(within_s * NANOSECONDS)
        self.invoker.invoke(Invoke(0, batch, expires))
        if self._is_batched:
            self.run(0)

    def begin(self, *payloads: bytes, within_s: float | None = None) -> Process:
        """Invoke the payloads, if any, and return the newest child once it is ready."""
        if payloads:
            self.invoke(*payloads, within_s=within_s)
        self.children[-1].parent.on_ready()
        return self.children[-1]

    def run(self, seconds: float) -> None:
        self.world.kernel.run(self.world.kernel.now + round(seconds * NANOSECONDS))


def test_child_gets_two_milliseconds_of_work_at_a_time() -> None:
    """It gets one call at first, and never more than 2048. One call that was delayed by scheduling has little effect on
    the estimate.
    """
    child = Scene().begin(*[b"x"] * 3000)
    given: list[int] = []
    for each in (MS // 100, MS, MS // 2000, MS):
        given.append(len(child.payloads))
        child.finish(each * given[-1])
    assert given == [1, 200, 177, 2048]


def test_child_gets_one_call_at_a_time_if_calls_have_a_timeout() -> None:
    """A timeout kills the child, which would lose its other calls."""
    child = Scene(timeout=1).begin(b"a", b"b", b"c")
    child.finish(1000)
    assert child.payloads == [b"b"]


def test_messages_are_divided_into_batch_calls() -> None:
    child = Scene(batch=4).begin(*[b"x"] * 9)
    assert child.sizes == [4]
    child.finish(1000)
    assert child.sizes == [4, 1]


def test_child_is_told_the_remaining_time() -> None:
    """The time is relative, so that the child can use its own clock. Expired messages are not sent."""
    scene = Scene()
    scene.invoke(b"a", within_s=1)
    scene.run(0.2)
    child = scene.begin()
    assert [one.batch.remaining for one in child.messages] == [800 * MS]
    scene.invoke(b"late", within_s=0.01)
    scene.run(0.02)
    child.finish()
    scene.run(0)
    assert child.payloads == [] and [one.statuses for one in scene.finished] == [None, [Status.EXPIRED]]


def test_suspected_poison_message_runs_alone() -> None:
    """This holds even when a retry delay has put other messages ahead of it in the queue."""
    scene = Scene(batch=10, retries=1, backoff=1.0)
    scene.begin(b"bad").parent.on_died("crashed")
    child = scene.begin(b"long")
    assert child.payloads == [b"bad"]
    child.finish(outcome=Raised(Failure("HANDLER_RAISED", "ValueError", "not now")))
    assert child.payloads == [b"long"]
    scene.invoke(b"a", b"b")
    scene.invoke(b"bad", tries=1)
    child.finish()
    assert child.payloads == [b"a", b"b"]
    child.finish()
    assert child.payloads == [b"bad"]


def test_unstarted_calls_are_taken_back_after_a_tenth_of_a_second() -> None:
    """A call that runs for a second is reported, because other messages may be waiting for it."""
    scene, occupied = Scene(), list[tuple[str, float]]()
    assert scene.invoker.children is not None
    scene.invoker.children.occupied = lambda function, since: occupied.append((function, scene.now_s))
    child = scene.begin(b"a", b"b")
    scene.run(0.1)
    assert child.commands == [("take back", 0.1)] and occupied == []
    scene.run(0.9)
    assert occupied == [("f", 1.0)]


@pytest.mark.parametrize(
    ("within_s", "is_abandoned", "killed_s"), [(None, True, 1.0), (0.5, False, 1.5), (None, False, None)]
)
def test_child_is_killed_a_second_after_its_call_is_abandoned(
    within_s: float | None, is_abandoned: bool, killed_s: float | None
) -> None:
    """The call must also have run for at least a second."""
    scene = Scene()
    child = scene.begin(b"a", within_s=within_s)
    scene.run(0)
    if is_abandoned:
        scene.invoker.abandon(JOB)
    scene.run(3)
    assert [when for command, when in child.commands if command == "kill"] == ([] if killed_s is None else [killed_s])
    assert [line.endswith("its result is no longer needed") for line in scene.warned] == [True] * bool(killed_s)


@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("is_stream", [False, True])
def test_streaming_child_waits_ten_seconds_for_a_disconnected_client(is_stream: bool, returns: bool) -> None:
    """The client may only be frozen, and a second run of a generator may yield other results."""
    scene = Scene()
    scene.invoke(b"a", early=is_stream)
    child = scene.begin()
    scene.invoker.abandon(JOB, is_over=False)
    scene.run(9)
    assert ("kill" in dict(child.commands)) != is_stream
    if returns:
        scene.invoker.repeat_previews(JOB, None)
    scene.run(3)
    assert ("kill" in dict(child.commands)) != (is_stream and returns)
    scene.invoker.abandon(JOB)
    scene.run(6)
    assert "kill" in dict(child.commands)


def test_child_that_finishes_while_being_killed_gets_no_more_work() -> None:
    """That work would be lost with the child, and might be at-most-once."""
    scene = Scene(timeout=0.5)
    scene.invoke(b"slow")
    scene.invoke(b"next", at_most_once=True)
    child = scene.begin()
    scene.host.call_at(scene.host.now() + NANOSECONDS // 2, child.finish)
    scene.run(0.5)
    assert [(one.invoke_id, one.statuses) for one in scene.finished] == [(0, [Status.FAILED])]
    assert child.payloads == [] and scene.begin().payloads == [b"next"]


def test_startup_timeout_is_three_times_the_slowest_start() -> None:
    """The timeout doubles after each failure, because the machine may have slowed down. Each kill and delay is
    logged.
    """
    scene = Scene()
    scene.invoke(b"a")
    for takes_s in (20, 10):
        scene.run(takes_s)
        scene.begin().parent.on_died("crashed")
    scene.run(200)
    assert [child.commands for child in scene.children[2:]] == [[("kill", 90)], [("kill", 210.5)], []]
    assert scene.warned[2:] == [
        "one: child process 2 was not ready: it took 60 s and was killed; the next one starts in 0.5 s",
        "one: child process 3 was not ready: it took 120 s and was killed; the next one starts in 1 s",
    ]


@pytest.mark.parametrize(
    ("direction", "in_order", "is_returned"),
    [(Direction.NONE, False, True), (Direction.NONE, True, False), (Direction.TO_WORKER, False, False)],
)
def test_work_that_no_child_can_run_goes_to_another_instance(
    direction: Direction, in_order: bool, is_returned: bool
) -> None:
    """Ordered messages and a leader's hook stay. A worker's messages are taken back by its leader."""
    scene, texts = Scene(in_order=in_order), list[str]()
    scene.invoke(b"a", direction=direction)
    scene.invoker.run_on_term(print, 7, texts.append)
    scene.children[0].parent.on_died("crashed")
    scene.run(1)
    assert [one.statuses for one in scene.finished] == [[Status.CANCELLED]] * is_returned and texts == []
    child = scene.begin()
    scene.invoker.resume_child_queues()
    assert child.payloads == [b"7" if is_returned else b"a"]


def test_children_end_with_their_instance() -> None:
    """An idle child first gets ten seconds to run `on_stop`."""
    scene = Scene(concurrency=2)
    scene.invoke(b"a")
    scene.invoke(b"b")
    idle, busy = scene.children
    idle.parent.on_ready()
    busy.parent.on_ready()
    idle.finish()
    scene.host.spawn(_closed(scene.invoker), "close")
    scene.run(20)
    assert [one for one in busy.commands if one[0] != "take back"] == [("kill", 0.0)]
    assert idle.commands == [("end", 0.0), ("kill", CHILD_EXIT_TIMEOUT_NS / NANOSECONDS)]


async def _closed(invoker: Invoker) -> None:
    await invoker.aclose(0)


def test_child_logs_reach_the_instance_log(caplog: pytest.LogCaptureFixture) -> None:
    """The instance's level applies, and other loggers' records are not included."""
    scene = Scene()
    parent = scene.begin(b"a").parent
    for level in (logging.DEBUG, logging.ERROR):
        parent.on_logged(logging.LogRecord("user", level, "user.py", 1, "level %d", (level,), None))
    logging.getLogger("of others").error("elsewhere")
    assert caplog.messages == ["level 40", "elsewhere"]
    assert [line.text for line in scene.ring.query()] == ["level 40"]


@pytest.mark.parametrize(
    ("at_most_once", "deaths", "status", "texts"),
    [
        (False, 3, Status.DEAD_LETTERED, "3 child processes died while they had this message: process 0 crashed, "),
        (True, 1, Status.UNKNOWN_FATE, "process 0 crashed while running this at-most-once message: it may "),
    ],
)
def test_child_crash_is_logged_and_eventually_ends_the_message(
    at_most_once: bool, deaths: int, status: int, texts: str
) -> None:
    """The log names the function. A message is retried until the third crash, unless it is at-most-once."""
    scene = Scene()
    scene.invoke(b"a", at_most_once=at_most_once)
    for _ in range(deaths):
        scene.begin().parent.on_died("crashed")
    scene.run(0)
    assert scene.warned == [f"one: child process {number} crashed while it ran f" for number in range(deaths)]
    [finished] = scene.finished
    [evidence] = finished.payloads
    assert finished.statuses == [status] and isinstance(evidence, Failure) and evidence.text.startswith(texts)


def test_leader_is_told_when_its_hook_kills_the_child() -> None:
    scene, texts = Scene(), list[str]()
    scene.invoker.run_on_term(print, 7, texts.append)
    for _ in range(3):
        assert scene.begin().payloads == [b"7"]
        scene.children[-1].parent.on_died("crashed")
    scene.run(0)
    assert texts[0].startswith("WorkerLost: 3 child processes died")


def test_process_option_requires_a_host_that_starts_children() -> None:
    with pytest.raises(BadRequest, match="'f' has process=True, which needs a server started by `palm run`"):
        Scene(starts=False)
