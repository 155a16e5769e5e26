"""Runs a scenario's script: waits for each step's trigger, performs its action, and counts what it affected."""

from __future__ import annotations

from functools import partial
from typing import Callable, Generic, Mapping, Sequence

from palm.scenario import actions
from palm.scenario.actions.links import Heal
from palm.scenario.actions.processes import Crash, Point, Restart
from palm.scenario.actions.registry import Unsure
from palm.scenario.names import (
    HalfOf,
    InstanceOf,
    InZone,
    LeaderOf,
    Named,
    OneOf,
    OnHost,
    SameAs,
    Servers,
    Subject,
    Target,
    TheRegistry,
    covers,
)
from palm.scenario.primitives import A, Done, Undos, end_fault
from palm.scenario.run.testbed import Testbed
from palm.scenario.script import After, At, Step, When
from palm.sim.draws import DrawKey
from palm.sim.history import Entry, EntryKind, Interval, is_of


class Script(Generic[A]):
    """Schedules and performs the steps of a script on a simulated or real cluster.

    A step is triggered by a time, another step or an event. This class resolves the step's targets and ends its fault
    when due. For the checks, it records when each fault was active and how many frames, processes or requests it
    affected.
    """

    def __init__(self, steps: tuple[Step, ...], testbed: Testbed[A], zones: Mapping[str, str], seed: int) -> None:
        self._steps = steps
        self._testbed = testbed
        self._clock = testbed.clock
        self._zones = zones
        self._seed = seed
        self._started: dict[str, int] = {}
        """The time at which each step ran or is about to run."""
        self._ended: dict[str, int] = {}
        """The time at which each step's fault ended. The keys are a subset of those in `_started`."""
        self._touched: dict[str, Callable[[], int]] = {}
        self._subjects: dict[str, Sequence[A]] = {}
        self._to_registry: set[str] = set()
        """The steps that acted on the registry or on one of its members."""
        self._counts: dict[str, int] = {}
        """The number of matching events so far, for each step with a `when` trigger."""
        self._undo: dict[str, Undos] = {}
        """The callables that end each active fault."""
        self._unsure: dict[str, tuple[int, Done]] = {}
        """The number of replies to drop, for each `registry.unsure` step."""
        self._waiting: dict[EntryKind, list[tuple[Step, When]]] = {}
        """The steps waiting for each kind of event. Every event of a run is looked up here."""
        self.on_step: Callable[[Step], None] = lambda step: None
        """Called just before a step is performed."""
        for step in steps:
            if isinstance(step.trigger, When):
                self._waiting.setdefault(EntryKind(step.trigger.event), []).append((step, step.trigger))

    def begin(self) -> None:
        if self._waiting or any(isinstance(step.action, Point) for step in self._steps):
            self._testbed.recorder.notice = self.on_entry  # otherwise skip the per-message callback
        for step in self._steps:
            if isinstance(step.trigger, At):
                self._clock.call_at(step.trigger.at_ns, lambda step=step: self._do(step, []))  # type: ignore[misc]  # bound per step

    def add(self, step: Step) -> None:
        """Add a step to a running script. The caller passes the run's events to `on_entry`."""
        self._steps += (step,)
        match step.trigger:
            case When(event=event) as trigger:
                self._waiting.setdefault(EntryKind(event), []).append((step, trigger))
            case At(at_ns=at_ns) if at_ns <= self._clock.now:
                self._do(step, [])
            case At(at_ns=at_ns):
                self._clock.call_at(at_ns, partial(self._do, step, []))
            case After(step=earlier, plus_ns=plus_ns) if earlier in self._started:
                self._clock.call_at(self._started[earlier] + plus_ns, partial(self._do, step, []))

    @property
    def is_done(self) -> bool:
        """Whether every step has run and every fault with a duration has ended."""
        return len(self._started) == len(self._steps) and not self._undo

    def heal(self) -> None:
        """End all faults except crashes, at the start of the fault-free phase."""
        for step in list(self._undo):
            self._end(step)
        for step, (writes, done) in self._unsure.items():
            if done.touched() < writes:
                self._ended[step] = self._clock.now
                for undo in done.undo:
                    undo()

    def intervals(self) -> dict[str, tuple[Interval, ...]]:
        """Return the intervals in which each step's fault was active. A crash lasts until the restart."""
        now = self._clock.now
        return {
            step.id: (Interval(self._started[step.id], self._ended.get(step.id, now)),)
            for step in self._steps
            if step.id in self._started
        }

    def touched(self) -> dict[str, int]:
        return {step: touched() for step, touched in self._touched.items()}

    def subjects(self) -> dict[str, tuple[str, ...]]:
        """Return the instances that each step acted on."""
        return {step: tuple(instance.name for instance in who) for step, who in self._subjects.items()}

    # -- triggers -----------------------------------------------------------------------------------------------------

    def _notice(self, entry: Entry) -> None:
        waiting = self._waiting.get(entry.kind)
        if not waiting:
            return
        for step, trigger in waiting:
            if step.id not in self._started and self._matches(trigger, entry):
                count = self._counts[step.id] = self._counts.get(step.id, 0) + 1
                if count == trigger.nth:
                    subjects = [
                        instance
                        for instance in self._testbed.instances.get(entry.server, [])
                        if instance.name == entry.instance
                    ]
                    # Deferred, so that the step does not run inside user code or a node.
                    self._started[step.id] = self._clock.now
                    self._clock.call_soon(lambda step=step, subjects=subjects: self._do(step, subjects))  # type: ignore[misc]  # bound

    def on_entry(self, entry: Entry) -> None:
        """Check an event of the run against the triggers."""
        self._notice(entry)
        self._testbed.on_entry(entry)

    def _matches(self, trigger: When, entry: Entry) -> bool:
        if trigger.server is not None and entry.server != trigger.server:
            return False
        if trigger.job is not None and not is_of(entry.job, trigger.job):
            return False
        if trigger.name is not None and entry.detail != trigger.name:
            return False
        return trigger.during is None or (trigger.during in self._started and trigger.during not in self._ended)

    # -- actions ------------------------------------------------------------------------------------------------------

    def _do(self, step: Step, subjects: Sequence[A]) -> None:
        now = self._clock.now
        self._started[step.id] = now
        self.on_step(step)
        action = step.action
        match action:
            case Heal():
                self._heal_links(step, action)
            case Point():
                self._follow(step, self._testbed.arm(step.id, action))
            case _ if isinstance(action, actions.OnEffects):
                self._follow(step, self._testbed.at_effects(action))
            case _ if isinstance(action, actions.OnLink):
                rule = self._testbed.lay(action.link, action.rule(), step.id)
                self._follow(step, Done(lambda: rule.bitten, (partial(self._testbed.lift, rule),)))
            case _ if isinstance(action, actions.OnConnections):
                self._follow(step, self._testbed.at_connections(step.id, action))
            case _ if isinstance(action, actions.OnRegistry):
                self._follow(step, action.make(self._testbed.registry, step.id))
            case _ if isinstance(action, actions.EitherWay) and self._of_registry(action.who):
                self._do_to_registry(step, action)
            case _ if isinstance(action, actions.InProcess):
                who = self._who(step, action.who, subjects)
                self._follow(step, self._testbed.inside(step.id, action, who))
            case _:
                who = self._who(step, action.who, subjects) if isinstance(action, actions.OnProcesses) else []
                self._follow(step, action.make(self._testbed, step.id, who))
                if isinstance(action, Restart):
                    self._end_deaths(who)
        if not action.lasts:
            self._ended[step.id] = now
        for other in self._steps:
            if isinstance(other.trigger, After) and other.trigger.step == step.id:
                self._clock.call_at(now + other.trigger.plus_ns, lambda other=other: self._do(other, []))  # type: ignore[misc]  # bound

    def _do_to_registry(self, step: Step, action: actions.EitherWay) -> None:
        if isinstance(action.who, SameAs) and action.who.step not in self._to_registry:
            self._touched[step.id] = lambda: 0  # the referenced step has not run, or had no target
            return
        self._to_registry.add(step.id)
        self._follow(step, action.make_in_registry(self._testbed.registry, step.id))
        if isinstance(action, Restart):
            self._end_crash_of_registry(action.who)

    def _follow(self, step: Step, done: Done) -> None:
        """Store the callables that count what a step affected and that end its fault. A fault without a `for` duration
        is either instantaneous or ended by another step.
        """
        self._touched[step.id] = done.touched
        if isinstance(step.action, Unsure):
            self._unsure[step.id] = step.action.writes, done
        if hasattr(step.action, "for_ns"):
            self._undo[step.id] = done.undo
            if step.action.for_ns is not None:
                self._clock.call_at(self._clock.now + step.action.for_ns, lambda: self._end(step.id))

    def _of_registry(self, who: Target) -> bool:
        """Return whether the target is the registry, directly or through `step:ID`."""
        while isinstance(who, SameAs):
            who = next(_who(step) for step in self._steps if step.id == who.step)
        return isinstance(who, TheRegistry)

    def _end_crash_of_registry(self, who: Target) -> None:
        for step in self._steps:
            if isinstance(step.action, Crash) and step.id in self._started:
                back = who in (TheRegistry(), SameAs(step.id), step.action.who)
                if back and self._of_registry(step.action.who):
                    self._ended.setdefault(step.id, self._clock.now)

    def _end(self, step: str) -> None:
        if step in self._undo:
            end_fault(step, self._undo)
            self._ended[step] = self._clock.now

    def _heal_links(self, step: Step, action: Heal) -> None:
        healed = [
            other.id
            for other in self._steps
            if other.id in self._undo
            and isinstance(other.action, actions.OnLink)
            and (action.link is None or covers(action.link, other.action.link, self._zones))
        ]
        for other_id in healed:
            self._end(other_id)
        self._touched[step.id] = lambda: len(healed)

    def _end_deaths(self, who: Sequence[A]) -> None:
        """End each crash fault whose processes have all been restarted."""
        for step in self._steps:
            lasts = isinstance(step.action, Crash) and step.id in self._started and step.id not in self._ended
            if lasts and all(instance in who or instance.is_up for instance in self._subjects.get(step.id, [])):
                self._ended[step.id] = self._clock.now

    # -- targets ------------------------------------------------------------------------------------------------------

    def _who(self, step: Step, target: Target, subjects: Sequence[A]) -> Sequence[A]:
        everybody = [instance for group in self._testbed.instances.values() for instance in group]
        match target:
            case Subject():
                who = subjects
            case SameAs():
                who = self._subjects.get(target.step, [])
            case Servers() | Named() if self._server_of(target) in self._testbed.instances:
                who = self._testbed.instances[self._server_of(target)]
            case InstanceOf():
                who = self._testbed.instances[target.server][target.index :][:1]  # may not exist until a later `scale`
            case OnHost() | Named():
                place = target.host if isinstance(target, OnHost) else target.name
                who = [instance for instance in everybody if instance.place == place]
            case InZone():
                who = [instance for instance in everybody if self._zones.get(instance.place) == target.zone]
            case OneOf():
                who = self._some(step, [i for i in self._testbed.instances[target.server] if i.is_up], 1)
            case LeaderOf():
                who = self._testbed.leader(target.server)
            case HalfOf():
                who = self._half(step, target.of)
            case _:
                who = []
        self._subjects[step.id] = who
        return who

    @staticmethod
    def _server_of(target: Servers | Named) -> str:
        return target.server if isinstance(target, Servers) else target.name

    def _half(self, step: Step, of: str) -> Sequence[A]:
        if of == "hosts":
            places = list(self._zones)
            chosen = self._key(step).random(0).sample(places, max(1, len(places) // 2))
            return [i for group in self._testbed.instances.values() for i in group if i.place in chosen]
        living = [instance for instance in self._testbed.instances[of] if instance.is_up]
        return self._some(step, living, max(1, len(living) // 2))

    def _some(self, step: Step, among: Sequence[A], count: int) -> Sequence[A]:
        return self._key(step).random(0).sample(among, min(count, len(among)))

    def _key(self, step: Step) -> DrawKey:
        return DrawKey(self._seed, f"script/{step.id}")


def _who(step: Step) -> Target:
    assert isinstance(step.action, actions.OnProcesses), "the references were checked"
    return step.action.who
