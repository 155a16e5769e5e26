"""`SharedState` creates the objects that the threads of a running named job share."""

from __future__ import annotations

from palm.messaging.core import ClientCore
from palm.named_jobs.job_journal import JobJournal
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.queues import InputQueue, OutboxBytes, OutcomeQueue
from palm.named_jobs.run_state import OpenMessages, RouteTraits, SourceStatus


class SharedState:
    """The parts of one run. Only the committer has them all, and it gives each other thread the parts that it uses.

    Work passes through three kinds of thread:

    - The *reader* reads records from the source and adds them to `input_queue`.
    - The *committer* saves new inputs and outcomes in the journal, and then makes those inputs ready to send.
    - The *sender* sends the ready inputs to the servers and adds their outcomes to `outcome_queue`.
    """

    def __init__(self, core: ClientCore, job_name: str) -> None:
        self.threads = JobThreads(core, job_name)
        self.journal = JobJournal(core, job_name, self.threads)
        self.outbox_bytes = OutboxBytes()
        self.input_queue = InputQueue(self.threads, self.outbox_bytes)
        self.outcome_queue = OutcomeQueue(self.threads)
        self.open_messages = OpenMessages()
        self.source_status = SourceStatus()
        self.traits = RouteTraits()

    @property
    def is_commit_awaited(self) -> bool:
        """Whether the job cannot make progress or finish until the next commit."""
        return self.input_queue.awaits_commit or self.outcome_queue.awaits_commit or not self.threads.running["sender"]

    def explain_holdup(self) -> str:
        """Say what holds up the messages that the job has read but is not sending, or return "" if it has none."""
        queue = self.input_queue
        has_uncommitted_inputs = queue.unsaved is not None or (queue.backlog and not queue.ready)
        if has_uncommitted_inputs or self.outcome_queue.has_uncommitted:
            return "it is waiting for its journal to commit the messages that it has read"
        if any(list(self.outbox_bytes.values())):  # a copy, because other threads add sinks
            return "it is waiting for a sink to write its results"
        if queue.backlog:
            return "it is waiting for earlier messages"
        return ""
