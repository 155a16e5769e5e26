"""Holds a test until the messages that a kill or a freeze has interrupted have been handled again.

A test may wait for a task with `sim.run(2)`, but a redelivery takes about six seconds. Without the hold, the assertions
would see a correct task half done.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import closing
from traceback import walk_tb

from palm.errors import HarnessError, JournalError
from palm.sim.kernel import FOREVER, NANOSECONDS
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code import direct_writes
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks.states import IS_FINISHED
from palm.testing.findings.inspector import Inspector
from palm.testing.simulate import Simulation

MAX_TASK_HOLD_NS = 1_000 * NANOSECONDS
"""Enough for a task that retries until its dead copy's lock of a quarter of an hour has expired."""
MAX_CALL_HOLD_NS = 30 * NANOSECONDS
"""A call may never end during the hold, because it is `at_most_once`, or streams to the held test."""
POLL_NS = NANOSECONDS // 2


class Redelivery:
    """Follows the work of an instance that is about to be killed or frozen at `step`."""

    def __init__(self, sim: Simulation, step: Step) -> None:
        self._sim, self._step = sim, step
        self._kernel = sim.cluster.world.kernel
        self._interrupted = [call for call in sim.timeline.running if call.instance == step.instance]
        if step.execution is not None and not step.is_in_background:
            self._interrupted.append(step.execution)
        self._fault_ns, self._direct_writes = self._kernel.now, direct_writes.count
        self._reading_lines = direct_writes.reading_lines.copy()
        self._writing_lines = direct_writes.writing_lines.copy()
        self._delay_ns: int | None = None
        self._waited_from_ns = FOREVER

    def awaits_task(self) -> bool:
        """Whether the journal still has an interrupted task to finish. A task that was lost does not count."""
        with closing(Inspector(self._sim)) as inspector:
            return self._has_unfinished_task(inspector)

    def hold_test(self) -> None:
        """Start to watch for the end of the work, which `is_holding` needs."""
        inspector = Inspector(self._sim)
        self._sim.cluster.world.stacks.at_close(inspector.close)

        def poll() -> None:
            waited_ns = self._kernel.now - self._fault_ns
            awaits_call = waited_ns < MAX_CALL_HOLD_NS and self._has_unfinished_call()
            if awaits_call or (waited_ns < MAX_TASK_HOLD_NS and self._has_unfinished_task(inspector)):
                self._kernel.call_at(self._kernel.now + POLL_NS, poll)
            else:
                self._delay_ns = waited_ns

        self._kernel.call_at(self._kernel.now + POLL_NS, poll)
        if any(call.task_id for call in self._interrupted):
            self._kernel.call_soon(self._sim._hold_async_test)

    def is_holding(self) -> bool:
        """The test's wait grows by the time that the fault has cost, so that later tasks keep their usual time."""
        self._waited_from_ns = min(self._waited_from_ns, self._kernel.now)
        return self._delay_ns is None or self._kernel.now < self._waited_from_ns + self._delay_ns

    def _has_unfinished_call(self) -> bool:
        timeline = self._sim.timeline
        if any(call.task_id and call.began_ns > self._fault_ns for call in timeline.running):
            return True  # the interrupted work may have enqueued it
        calls = [call for call in self._interrupted if not call.task_id and call.request is None]
        return not all(any(copy.outcome for copy in timeline.copies_of(call)) for call in calls)

    def _has_unfinished_task(self, inspector: Inspector) -> bool:
        timeline = self._sim.timeline
        if not any(call.task_id for call in timeline.executions):
            return False
        latest_s = (EPOCH_NS + self._fault_ns + MAX_TASK_HOLD_NS) / NANOSECONDS
        is_due = f"(state != 'scheduled' OR due_at < {latest_s})"
        try:
            rows = inspector.query_tasks(f"SELECT id, state FROM palm_tasks WHERE NOT {IS_FINISHED} AND {is_due}")
        except (HarnessError, JournalError):  # a process is in the middle of a transaction
            return True
        interrupted = {call.task_id for call in self._interrupted}
        running = {call.task_id for call in timeline.running}
        # The instance may also have claimed tasks that it had not started, or not yet recorded as done.
        return any(id in interrupted or (state in ("running", "suspect") and id not in running) for id, state in rows)

    def has_test_changed_anything(self) -> bool:
        """Whether the test has written since the fault. A hold would keep that write from meeting a half-done task."""
        return direct_writes.count != self._direct_writes or any(map(changes_data, self._steps_of_test()))

    def reading_actions(self, error: BaseException) -> set[Hashable]:
        """Return the test's calls since the fault, and its lines that ran a query and ended before `error`."""
        failed = {(frame.f_code.co_filename, number) for frame, number in walk_tb(error.__traceback__)}
        lines = (direct_writes.reading_lines - self._reading_lines).keys() - failed
        return {*lines, *_calls_of(self._steps_of_test())}

    def writing_actions(self) -> set[Hashable]:
        """Return the test's calls and lines that have written since the fault."""
        writes = list(filter(changes_data, self._steps_of_test()))
        return {*(direct_writes.writing_lines - self._writing_lines), *_calls_of(writes)}

    def _steps_of_test(self) -> list[Step]:
        sent_ns = min((job.at for job in self._sim.recording.jobs if job.at > self._fault_ns), default=FOREVER)

        def is_caused_by_test(step: Step) -> bool:
            call = step.execution
            if call is None:
                return step.instance == "program" or step.instance.startswith("client-")
            return not call.task_id and call.began_ns >= (sent_ns if call.request is None else self._fault_ns)

        return list(filter(is_caused_by_test, self._sim.timeline.steps[self._step.index + 1 :]))


def _calls_of(steps: list[Step]) -> set[tuple[str, str]]:
    return {(call.function, call.payload) for step in steps if (call := step.execution) is not None}


def changes_data(step: Step) -> bool:
    """Whether a step is a write, and not only a statement such as `BEGIN` or `COMMIT`."""
    return step.writes and not (step.statements and is_transaction_control(step))
