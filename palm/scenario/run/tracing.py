"""Records the timeline of a scenario's run for `--explore`, and for a step with `recover`, without changing the run."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from palm.named_jobs.runner import NamedJobRunner
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import options_of
from palm.scenario.actions.services import Intercept
from palm.scenario.fault_names import as_fault
from palm.scenario.model import Scenario
from palm.scenario.run.native_io import NativeIO
from palm.scenario.run.resending import CallKey, MessageKey, Resending
from palm.search.faults import FAULTS
from palm.search.judge import RECOVERY_NS, Fault, Judge
from palm.search.planner import has_last_replica
from palm.server.traced_calls import record_timeline
from palm.sim.cluster import Cluster
from palm.sim.history import Entry, EntryKind
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import following_places
from palm.sim.timeline.explain import cite
from palm.sim.timeline.model import AWAIT, CALL, RETURN, START, STORE, STREAM, Execution, Step
from palm.sim.user_code.effects import REQUEST_KINDS, Effect, Phase, Refuse, current_process
from palm.sim.user_code.filesystem.reads import FileReads
from palm.sim.user_code.origin import Message, current_batch
from palm.sim.user_code.patching.patches import patched

_EVENTS = {EntryKind.CRASHED: "was killed", EntryKind.STARTED: "was started"}


class Tracing:
    """The timeline of one run, and the judgement of its errors.

    Args:
        is_whole: Whether to record to the end. Otherwise recording stops when the judge no longer needs it.
        usual_ns: The duration of the longest function without faults.
        changing_files: The base names of files whose reads are steps even before a process has changed them.
        failing: Messages that are to fail before their function starts.
        refused: Messages whose function is to have its first request refused, each time that it runs.

    Attributes:
        fault: The fault of the step with `recover`, once it has happened.
        last_replicas: The steps after which a kill would destroy a store in memory.
        job_programs: The programs that have run a named job.
        refused_calls: The calls of the `refused` messages.
        at_most_once: The functions with that option, as `server.function`.
    """

    def __init__(
        self,
        *,
        is_whole: bool = False,
        usual_ns: int = 0,
        changing_files: Collection[str] = (),
        failing: Collection[MessageKey | CallKey] = (),
        refused: Collection[MessageKey | CallKey] = (),
    ) -> None:
        self.fault: Fault | None = None
        self.last_replicas: set[Step] = set()
        self.job_programs: set[str] = set()
        self.file_reads = FileReads()
        self.file_reads.are_steps, self.file_reads.take_time = True, False
        self.file_reads.expect_changes(changing_files)
        self.refused_calls: list[Execution] = []
        self.at_most_once: set[str] = set()
        self._is_whole, self._usual_ns, self._failing, self._refused = is_whole, usual_ns, failing, refused
        self._to_refuse: set[Execution | None] = set()
        self._has_script_begun = False
        self._latest: Step | None = None

    @contextmanager
    def watch(self, cluster: Cluster, scenario: Scenario, native_io: NativeIO) -> Iterator[None]:
        """Watch a cluster that has no servers yet."""
        self._cluster, inner_wrap = cluster, cluster.wrap
        actions = [step.action for step in scenario.script if isinstance(step.action, Intercept)]
        is_faulted = any(action.recover for action in actions)
        self.timeline = record_timeline(cluster)
        self.timeline.has_moments = self._is_whole and is_faulted  # only the account of a fault needs them
        self.timeline.has_quiet_rows = self._is_whole or bool(self._failing or self._refused)
        self.timeline.max_steps = sys.maxsize  # a scenario's load may be large, and end with a write
        self.timeline.injector, self.timeline.on_message = self._on_step, self._on_message
        outer_wrap = cluster.wrap

        def wrap(instance: str, function: Function) -> Function:
            if options_of(function).at_most_once:
                self.at_most_once.add(f"{instance.partition('[')[0]}.{function.__name__}")
            return outer_wrap(instance, inner_wrap(instance, function))

        cluster.wrap = wrap
        cluster.world.observers.append(self._hide)
        if self._is_whole and not is_faulted:
            native_io.check_whole_run()
        self.judge = Judge(self.timeline, self._usual_ns)
        self.resending = Resending(cluster, self.judge, [program.id for program in scenario.programs])
        self.file_reads.expect_changes(os.path.basename(action.effect.partition(" ")[2]) for action in actions)
        try:
            with following_places(), self.file_reads, self.resending.installed(), self._noting_named_jobs():
                yield
        finally:
            self.timeline.stop()

    def on_script_begun(self) -> None:
        self._has_script_begun = True

    def on_fault(self, action: Intercept) -> None:
        """Note the fault that a step is injecting at the current operation, if the step has `recover`."""
        step, kind, now_ns = self._latest, as_fault(action.fault), self._cluster.world.kernel.now
        if step is None or not action.recover:
            return
        duration_ns = action.duration_ns(step.kind) if kind != "kill" else 0
        self.fault = Fault(kind, step, now_ns, now_ns + duration_ns)
        self.judge.faults.append(self.fault)
        self.resending.is_on |= action.resend
        label = FAULTS[kind].label.format(duration_ns / NANOSECONDS)
        operation = f"`{step.description}` at {cite(step)}" if step.cited_line else cite(step)
        sentence = f"`{step.instance}` was killed after {operation}" if kind == "kill" else f"at {operation}: {label}"
        event = self.timeline.note(sentence, instance=step.instance, is_fault=True)
        event.outcome, event.execution = label, step.execution
        if self._is_whole:  # after the kill, which has its entry already
            self._cluster.world.kernel.call_soon(partial(self._cluster.recorder.listeners.append, self._on_entry))

    @contextmanager
    def _noting_named_jobs(self) -> Iterator[None]:
        real_run = NamedJobRunner.run

        def run(runner: NamedJobRunner) -> Any:
            if (process := current_process()) is not None:
                self.job_programs.add(process.name.partition("/")[0])
            return real_run(runner)

        with patched(NamedJobRunner, "run", run):
            yield

    def _hide(self, effect: Effect, phase: Phase) -> None:
        """Keep the other steps of the script from counting an operation that they would not see without a timeline."""
        if phase == "before":
            is_file_read = effect.kind == "file" and effect.description.startswith(FileReads.OPERATIONS)
            is_traced = effect.kind in (START, AWAIT, RETURN, STORE, CALL, STREAM) or is_file_read
            effect.is_hidden = is_traced or not self._has_script_begun

    def _on_step(self, step: Step, phase: Phase, effect: Effect) -> Refuse | None:
        self._latest, fault = step, self.fault
        if step.execution in self._to_refuse and step.kind in REQUEST_KINDS and phase == "before":
            self._to_refuse.remove(step.execution)
            return Refuse()
        if fault is None:
            is_new_kill = self._is_whole and phase == "after" and step.writes and step.kind in (STORE, CALL, STREAM)
            if is_new_kill and has_last_replica(self._cluster, self.timeline.steps, step.instance):
                self.last_replicas.add(step)
        elif not self._is_whole and (fault.kind == "kill" or step.at_ns > fault.end_ns + RECOVERY_NS):
            self.timeline.max_steps, self._latest = 0, None
        return None

    def _on_entry(self, entry: Entry) -> None:
        if entry.kind in _EVENTS and self.timeline.injector is not None:
            self.timeline.note(f"`{entry.instance}` {_EVENTS[entry.kind]}", instance=entry.instance)

    def _on_message(self, call: Execution, message: Message) -> None:
        members = current_batch() or [message]
        keys = list(filter(None, (self.resending.key_of(member.header.job, member.sequence) for member in members)))
        for key in keys:
            self.resending.calls[key].append(call)
        is_stream = self._is_stream(call)
        if message.header.is_direct or call.is_reduction or is_stream:
            self.resending.unrepeatable.add(call)
        is_failing = any(key in self._failing for key in (*keys, CallKey.of(call)))
        # A stream's call has many events, of which a refusal fails only one.
        if (is_failing and is_stream) or any(key in self._refused for key in (*keys, CallKey.of(call))):
            self._to_refuse.add(call)
            self.refused_calls.append(call)
        elif is_failing:
            self.timeline.end(call, "raised")
            raise ConnectionError("the message has failed before its first write")

    def _is_stream(self, call: Execution) -> bool:
        instances = self._cluster.instances[call.instance.partition("[")[0]]
        return any(instance.serving and instance.serving.settings.traits.kind.stateful for instance in instances)
