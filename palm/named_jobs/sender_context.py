"""`SenderContext` gives the sender of a named job access to the job's inputs, servers and journal."""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from functools import partial
from typing import Callable, Iterator

from palm.core.message import Instance
from palm.core.route import Route
from palm.core.text.printable import log_text
from palm.errors import BadRequest
from palm.named_jobs.connector import FileConnector, Source
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.job_journal import JobJournal, SeparateQueries, Value
from palm.named_jobs.merge import Merge
from palm.named_jobs.progress import Inputs
from palm.named_jobs.queues import InputQueue, OutcomeQueue
from palm.named_jobs.run_state import OpenMessages, RouteTraits, SourceStatus
from palm.named_jobs.sender import JobClient, SendOptions, send, send_each
from palm.ports.journal import Transaction


class SenderContext:
    """The operations that a running named job offers to the code that sends its messages.

    Once the job is stopping, the blocking methods raise `JobStopped`.

    Attributes:
        id: The job's key in the table `palm_jobs`.
        prefix: The job's name and token, with which numbered ids start.
        is_incremental: Whether the source may have more records in a later run.
        files: The job's source, if it reads files.
        merged: The names of the sources in their order, if the job's source is a `Merge`.
        has_deadline: Whether the job's messages have a deadline.
        queries: Reads the journal in one round trip for each call. A transaction from `read` takes four or more.
        send: `palm.named_jobs.sender.send` for this job.
        send_each: `palm.named_jobs.sender.send_each` for this job.
    """

    def __init__(
        self,
        id: int,
        name: str,
        route: Route,
        options: SendOptions,
        source: Source,
        *,
        client: JobClient,
        journal: JobJournal,
        input_queue: InputQueue,
        outcome_queue: OutcomeQueue,
        open_messages: OpenMessages,
        source_status: SourceStatus,
        traits: RouteTraits,
    ) -> None:
        self.id = id
        self.name = name
        self.prefix = client.prefix
        self.route = route
        self.client = client
        self.threads = client.threads
        self.journal = journal
        self.queries = SeparateQueries(journal)
        self.input_queue = input_queue
        self.outcome_queue = outcome_queue
        self.open_messages = open_messages
        self.source_status = source_status
        self.traits = traits
        self.is_incremental = is_incremental(source)
        self.files = source if isinstance(source, FileConnector) else None
        self.merged = list(source.sources) if isinstance(source, Merge) else []
        self.has_deadline = options.deadline is not None
        self.send = partial(send, client, options)
        self.send_each = partial(send_each, client, options)
        self._flush_wait_s = 0.0

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Call `query` in a read-only transaction, retrying while the journal is unavailable."""
        return self.journal.transact(query, read_only=True)

    def flush(self) -> None:
        """Wait until all queued outcomes are committed."""
        started_at = time.monotonic()
        self.outcome_queue.flush()
        self._flush_wait_s += time.monotonic() - started_at

    def journal_wait_s(self) -> float:
        """Return the total seconds that the sender has spent in `queries` and `flush`."""
        return self.queries.waited_s + self._flush_wait_s

    def advise(self, text: str) -> None:
        """Log a warning about the job's design. Unlike warnings about faults, it appears in the simulator too."""
        logging.getLogger("palm.client").warning("job %r: %s", self.name, log_text(text))

    def source_wait_s(self) -> float:
        """Return the total seconds that this run has spent waiting for its source to supply records."""
        return self.source_status.waited_s()

    def has_backlog(self) -> bool:
        """Whether any records have been read from the source but not yet returned by `next_inputs`."""
        with self.threads.changed:
            return self.input_queue.backlog > 0

    @contextmanager
    def concurrently(self, work: Callable[[], None]) -> Iterator[None]:
        """Run `work` on another thread during a `with` block, and wait for it at the end of the block."""
        self.threads.spawn("helper", work)
        yield
        self.threads.wait(lambda: not self.threads.running["helper"])

    def find_instances(self) -> list[Instance]:
        """Wait for the route's servers and check the route, by running a job without messages. Returns one
        instance for each stage.
        """
        core = self.client.core
        engine = core.run_steps(core.connect)
        while True:
            self.send(self.route, Inputs((), (), ()))
            links = core.run_steps(lambda wake: core.call_on_io_thread(wake, engine.node.instances))
            by_server = {link.instance.server: link.instance for link in links}
            if all(stage.server in by_server for stage in self.route):  # a server may have stopped since the check
                break
        for stage in self.route:
            if stage.function in by_server[stage.server].once:
                raise BadRequest(
                    f"{stage} is at_most_once, but a named job sends unfinished messages again after a crash"
                )
        return [by_server[stage.server] for stage in self.route]
