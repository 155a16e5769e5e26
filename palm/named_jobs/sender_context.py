"""`SenderContext` gives the sender of a named job access to the job's inputs, servers and journal."""

from __future__ import annotations

import time
from contextlib import contextmanager
from functools import partial
from typing import Callable, Iterator

from palm.core.message import Instance
from palm.core.route import Route
from palm.errors import BadRequest
from palm.named_jobs.connector import FileConnector, Source
from palm.named_jobs.merge import Merge
from palm.named_jobs.progress import Inputs
from palm.named_jobs.sender import SendOptions, send, send_each
from palm.named_jobs.shared_state import SharedState, Value
from palm.ports.journal import Transaction


class SenderContext:
    """The operations that a running named job offers to the code that sends its messages.

    Once the job is stopping, the blocking methods raise `JobStopped`.

    Attributes:
        id: The job's key in the table `palm_jobs`.
        files: The job's source, if it reads files.
        merged: The names of the sources in their order, if the job's source is a `Merge`.
        has_deadline: Whether the job's messages have a deadline.
        send: `palm.named_jobs.sender.send` for this job.
        send_each: `palm.named_jobs.sender.send_each` for this job.
    """

    def __init__(self, shared: SharedState, id: int, route: Route, options: SendOptions, source: Source) -> None:
        self.shared, self.id, self.route = shared, id, route
        self.files = source if isinstance(source, FileConnector) else None
        self.merged = list(source.sources) if isinstance(source, Merge) else []
        self.has_deadline = options.deadline is not None
        self.send = partial(send, shared, options)
        self.send_each = partial(send_each, shared, options)

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Call `query` in a read-only transaction, retrying while the journal is unavailable."""
        return self.shared.transact(query, read_only=True)

    def source_wait_s(self) -> float:
        """Return the total seconds that this run has spent waiting for its source to supply records."""
        total_s, since = self.shared.source_wait
        return total_s if since is None else total_s + time.monotonic() - since

    def has_backlog(self) -> bool:
        """Whether any records have been read from the source but not yet returned by `next_inputs`."""
        with self.shared.changed:
            return self.shared.backlog > 0

    @contextmanager
    def concurrently(self, work: Callable[[], None]) -> Iterator[None]:
        """Run `work` on another thread during a `with` block, and wait for it at the end of the block."""
        self.shared.spawn("helper", work)
        yield
        self.shared.wait(lambda: not self.shared.threads["helper"])

    def find_instances(self) -> list[Instance]:
        """Wait for the route's servers and check the route, by running a job without messages. Returns one
        instance for each stage.
        """
        core = self.shared.core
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
