"""Repeats a run with a timeline of the user's calls, which shows what followed its fault.

A timeline wraps every function, and a pasted step runs without one. So only a run that has failed is repeated in this
way, and its verdict still comes from the plain run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from pathlib import Path

from palm.core.identity import JobId
from palm.lab.faults.kinds import FaultKind
from palm.lab.faults.step import DELAY_MS, Fault, Witness
from palm.server.traced_calls import record_timeline
from palm.sim.cluster import Cluster
from palm.sim.history import Entry, EntryKind
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.expected_errors import FaultSpan
from palm.sim.timeline.explain import cite
from palm.sim.timeline.model import AWAIT, CALL, RETURN, START, STORE, Execution, Step
from palm.sim.user_code.effects import Effect, Phase
from palm.sim.user_code.origin import Message, current_batch

MessageKey = tuple[str, int]
"""The name of a job of the load, or of a program, and the sequence number of one of its messages."""

_ONLY_IN_TIMELINE = frozenset({START, AWAIT, RETURN, STORE, CALL})
_EVENTS = {EntryKind.CRASHED: "was killed", EntryKind.STARTED: "was started"}


class Sender(Enum):
    LOAD = auto()
    PROGRAM = auto()
    SERVER = auto()
    DISPATCHER = auto()


class Trace(Witness):
    """Records the timeline of a run without changing it.

    Attributes:
        span: The fault, once it has happened.
        step: The operation that the fault has hit, unless the timeline was full.
        hit: The messages for which that operation was made.
        hit_sender: Who has sent those messages, if there are any.
        senders: Who has sent the messages of each call.
        messages: The messages of each call. A function may take a batch.
    """

    def __init__(self, fault: Fault, programs: list[str]) -> None:
        super().__init__(fault)
        self._programs = programs

    @contextmanager
    def watch(self, cluster: Cluster, folder: Path | None) -> Iterator[None]:
        self.span: FaultSpan | None = None
        self.step: Step | None = None
        self.hit: list[MessageKey] = []
        self.hit_sender: Sender | None = None
        self.senders: dict[Execution, Sender] = {}
        self.messages: dict[Execution, list[MessageKey]] = {}
        self._has_script_begun = False
        self._latest: tuple[Effect, Step] | None = None
        self.timeline = record_timeline(cluster)
        self.timeline.injector, self.timeline.on_message = self._on_step, self._on_message
        cluster.world.observers.append(self._hide)
        with super().watch(cluster, folder):
            try:
                yield
            finally:
                self.timeline.stop()
                if self._on_entry in cluster.recorder.listeners:
                    cluster.recorder.listeners.remove(self._on_entry)

    def on_script_begun(self) -> None:
        self._has_script_begun = True
        super().on_script_begun()

    def on_fault(self, effect: Effect) -> None:
        kind, now = self._fault.kind, self._cluster.world.kernel.now
        if self._latest is not None and self._latest[0] is effect:
            self.step = self._latest[1]
            self._note_fault(self.step)
        until_ns = now + (DELAY_MS * NANOSECONDS // 1000 if kind is FaultKind.DELAY else 0)
        self.span = FaultSpan(kind.value, now, until_ns, None if self.step is None else self.step.execution)
        if effect.message is not None:
            self.hit = [self._key_of(message) for message in current_batch() or [effect.message]]
            self.hit_sender, _ = self._sender_of(effect.message.header.job)
        self._cluster.recorder.listeners.append(self._on_entry)

    def _note_fault(self, step: Step) -> None:
        operation = f"`{step.description}` at {cite(step)}" if step.cited_line else cite(step)
        seconds = f"{DELAY_MS / 1000:g} s"
        if self._fault.kind.is_kill:
            label, sentence = "killed", f"`{step.instance}` was killed after {operation}"
        elif self._fault.kind is FaultKind.DELAY:
            label, sentence = f"delayed by {seconds}", f"{operation} was delayed by {seconds}"
        else:
            label, sentence = "the connection is refused", f"the request {operation} was refused"
        event = self.timeline.note(sentence, instance=step.instance, is_fault=True)
        event.outcome, event.execution = label, step.execution

    def _hide(self, effect: Effect, phase: Phase) -> None:
        """Keep the steps of the script from counting an operation that they would not see without a timeline."""
        if phase == "before":
            effect.is_hidden = not self._has_script_begun or effect.kind in _ONLY_IN_TIMELINE

    def _on_step(self, step: Step, phase: Phase, effect: Effect) -> None:
        self._latest = effect, step

    def _on_entry(self, entry: Entry) -> None:
        if entry.kind in _EVENTS:
            self.timeline.note(f"`{entry.instance}` {_EVENTS[entry.kind]}", instance=entry.instance)

    def _on_message(self, execution: Execution, message: Message) -> None:
        self.senders[execution], _ = self._sender_of(message.header.job)
        self.messages[execution] = [self._key_of(member) for member in current_batch() or [message]]

    def _key_of(self, message: Message) -> MessageKey:
        _, name = self._sender_of(message.header.job)
        return name, int(message.sequence)

    def _sender_of(self, job: JobId) -> tuple[Sender, str]:
        if name := self._cluster.recorder.name_of(job):
            return Sender.LOAD, name
        clients = (name for name, engine in self._cluster.engines.items() if engine.node.peer == job.client)
        client = next(clients, "")
        if client in self._programs:
            return Sender.PROGRAM, client
        # A dispatcher needs no client for a task that it runs on its own instance.
        is_dispatcher = not client or client.endswith("/tasks")
        return Sender.DISPATCHER if is_dispatcher else Sender.SERVER, ""
