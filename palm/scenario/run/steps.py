"""Runs a scenario's fault script: waits for each step's trigger, performs the step's action, and counts the network
frames, processes or requests affected.
"""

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
from palm.sim.history import Entry, EntryKind, Interval, belongs_to_job


class Script(Generic[A]):
    """Schedules and performs the steps of a scenario's fault script on a simulated or real cluster.

    Each step of the script performs one action, such as a crash, and is triggered by a time, another step or an event
    in the cluster. This class selects the processes that each step targets, and ends each fault when its duration has
    elapsed. For the checks that follow the run, this class also records when each fault was active and how many network
    frames, processes or requests it affected.
    """

    def __init__(self, steps: tuple[Step, ...], testbed: Testbed[A], zones: Mapping[str, str], seed: int) -> None:
        self._steps = steps
        self._testbed = testbed
        self._clock = testbed.clock
        self._zones = zones
        self._seed = seed
        self._started: dict[str, int] = {}
        """The time at which each script step ran or is about to run, by step id."""
        self._ended: dict[str, int] = {}
        """The time at which each script step's fault ended, by step id. Only steps that have started can appear in this
        mapping.
        """
        self._touched: dict[str, Callable[[], int]] = {}
        self._subjects: dict[str, Sequence[A]] = {}
        self._to_registry: set[str] = set()
        """The ids of the script steps that affected the registry or one of its members."""
        self._counts: dict[str, int] = {}
        """For each script step that is triggered by an event, the number of matching events so far."""
        self._undo: dict[str, Undos] = {}
        """The callables that end each active fault."""
        self._unsure: dict[str, tuple[int, Done]] = {}
        """For each scripted fault that drops the registry's replies to writes, the number of replies to drop and the
        object that counts and ends the fault.
        """
        self._waiting: dict[EntryKind, list[tuple[Step, When]]] = {}
        """The script steps that are triggered by each kind of event. The steps are indexed by kind of event for speed,
        because this mapping is consulted for every event of a run.
        """
        self.on_step: Callable[[Step], None] = lambda step: None
        """A callback that is invoked just before each script step is performed."""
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
        """Add a step to a fault script that is already running.

        For event-triggered steps to work, the caller must pass each event of the run to the `on_entry` method.
        """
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
        """Whether every step of the script has run and every fault with a duration has ended."""
        return len(self._started) == len(self._steps) and not self._undo

    def heal(self) -> None:
        """End all active faults except crashes, at the start of the run's final recovery phase."""
        for step in list(self._undo):
            self._end(step)
        for step, (writes, done) in self._unsure.items():
            if done.touched() < writes:
                self._ended[step] = self._clock.now
                for undo in done.undo:
                    undo()

    def intervals(self) -> dict[str, tuple[Interval, ...]]:
        """Return, for each script step, the time intervals in which its fault was active. A crash counts as active
        until the process is restarted.
        """
        now = self._clock.now
        return {
            step.id: (Interval(self._started[step.id], self._ended.get(step.id, now)),)
            for step in self._steps
            if step.id in self._started
        }

    def touched(self) -> dict[str, int]:
        return {step: touched() for step, touched in self._touched.items()}

    def subjects(self) -> dict[str, tuple[str, ...]]:
        """Return the names of the server instances that each script step affected."""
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
                    # Deferred, so that the step does not run inside user code or inside a protocol state machine.
                    self._started[step.id] = self._clock.now
                    self._clock.call_soon(lambda step=step, subjects=subjects: self._do(step, subjects))  # type: ignore[misc]  # bound

    def on_entry(self, entry: Entry) -> None:
        """Handle a recorded event by triggering any script steps and faults that are waiting for it."""
        self._notice(entry)
        self._testbed.on_entry(entry)

    def _matches(self, trigger: When, entry: Entry) -> bool:
        if trigger.server is not None and entry.server != trigger.server:
            return False
        if trigger.job is not None and not belongs_to_job(entry.job, trigger.job):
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
                self._follow(step, Done(lambda: rule.hits, (partial(self._testbed.lift, rule),)))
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
        """Keep the result of a script step that has just run, and schedule the end of its fault if it has a duration.

        A fault without a duration (the key `for`) is either instantaneous or ended by another step.
        """
        self._touched[step.id] = done.touched
        if isinstance(step.action, Unsure):
            self._unsure[step.id] = step.action.writes, done
        if hasattr(step.action, "for_ns"):
            self._undo[step.id] = done.undo
            if step.action.for_ns is not None:
                self._clock.call_at(self._clock.now + step.action.for_ns, lambda: self._end(step.id))

    def _of_registry(self, who: Target) -> bool:
        """Return whether a fault's target is the registry, either directly or by reference to another script step's
        target.
        """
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
        """Record the end of each crash fault whose processes have all been restarted."""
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
