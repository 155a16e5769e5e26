"""Runs a timed stage's agenda, one *page* for each commit.

A page takes the first entries that the watermark has released, and has the server run them. Its keys run in parallel,
so if it is cut short, some keys are ahead of others. Their results then wait in the agenda, at the positions of their
steps, which keeps all results in order. An event that its own batch releases is never stored there.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from math import inf
from typing import Any

from palm.named_jobs.progress import Progress
from palm.named_jobs.records import pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import Entry, Position
from palm.named_jobs.streams.agenda import Agenda, position_of
from palm.named_jobs.streams.events import Events
from palm.named_jobs.streams.failed_timers import FailedTimers, with_timer
from palm.named_jobs.streams.set_aside import RECORD
from palm.named_jobs.streams.stages import STATE_OVERHEAD_BYTES, Changes, next_events, restore_digits
from palm.named_jobs.streams.steps import Page, StepSender
from palm.named_jobs.streams.tables import StateTable, Write
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.wire.streams import NO_TIMER, KeyState

CONVERSION_ROWS = 10_000


class PageRunner:
    """Runs the pages of the timed stage at `index`. It knows nothing of how the watermark advances.

    Attributes:
        is_behind: Whether the agenda may have entries that the watermark has released.
        last_timer_us: The time of the latest timer that the last page has fired.
    """

    def __init__(self, job: SenderContext, index: int, agenda: Agenda, *, sends_singly: bool) -> None:
        self.is_behind = True
        self.last_timer_us = NO_WATERMARK
        self._job = job
        self._index = index
        self._agenda = agenda
        self._steps = StepSender(job, index, sends_singly=sends_singly)
        self._failed_timers = FailedTimers(job, index, agenda)

    def run(
        self, new: list[Entry], released_until: Position, limit: float, changes: Changes, batch: Events | None = None
    ) -> Events | None:
        """Run the entries before `released_until`, among the `new` ones and the first `limit` of the agenda.

        Returns the results that are next in order, or None if there is nothing to commit. `batch` has the events of
        `new` in a stage without `time`. Nothing is then left waiting, and results and errors stay with their messages.
        """
        taken, stop = self._take(released_until, limit)
        if not (taken or new or changes.writes):
            return None
        entries = sorted(taken + new, key=position_of)
        released_count = bisect_left(entries, stop, key=position_of)
        steps = [entry for entry in entries[:released_count] if entry.results is None]

        before = self._agenda.load_states({step.key for step in steps})
        page = Page(until_us=stop[0], ending_after_us=self._ending_after_us(), keys=dict(before))
        failed = self._failed_timers.load(before)
        steps = self._failed_timers.hold_events(failed, steps, page)
        self._steps.run(page, steps, changes.patience_s if batch is None else inf, limit)

        if page.unfinished_from is not None:
            stop = min(stop, page.unfinished_from)
            self.is_behind = True
        earlier_outputs = [entry for entry in taken if entry.results is not None]
        outputs = sorted(page.outputs + earlier_outputs, key=position_of)
        ready_count = bisect_left(outputs, stop, key=position_of) if batch is None else len(outputs)

        resumed = self._failed_timers.update(failed, page, released_until)
        succeeded = {key for key, timer in failed.items() if timer.is_resumed and page.keys[key] != before[key]}
        for key in resumed:
            page.keys[key] = with_timer(page.keys[key], failed[key].due_us)
            self.is_behind = True
        waiting = [*entries[released_count:], *page.remaining, *outputs[ready_count:]]
        changes.writes += self._agenda.save(before, page.keys, taken, waiting)
        changes.writes += self._failed_timers.save(failed, page.held, resumed, succeeded)

        self._report(page, taken, batch, changes)
        return self._results_of(outputs[:ready_count], keeps_messages=batch is not None)

    def _take(self, released_until: Position, limit: float) -> tuple[list[Entry], Position]:
        """Return the first released entries of the agenda, and the position up to which that is all of them."""
        until_us, _ = released_until
        entries = self._agenda.first_entries(int(min(limit, NO_TIMER)), until_us)
        self.is_behind = len(entries) == limit and position_of(entries[-1]) < released_until
        stop = position_of(entries[-1]) if self.is_behind else released_until
        return entries[: bisect_left(entries, stop, key=position_of)], stop

    def _ending_after_us(self) -> int:
        summary = self._agenda.summary
        return summary.newest_us if summary.has_ended else NO_TIMER

    def _report(self, page: Page, taken: list[Entry], batch: Events | None, changes: Changes) -> None:
        """Tell the sender the page's size and failures."""
        self.last_timer_us = page.last_timer_us
        changes.step_count = page.step_count
        changes.state_count_by_stage[self._index] = len(page.keys)
        changes.size_bytes += sum(len(key.state or b"") + STATE_OVERHEAD_BYTES for key in page.keys.values())
        changes.size_bytes += sum(len(entry.payload) for entry in taken)
        changes.patience_s = inf  # a later stage cannot postpone a result that has no message

        without_message = Events()
        for entry, error in sorted(page.failures, key=lambda failure: position_of(failure[0])):
            if batch is not None and entry.index is not None:
                batch.errors[entry.index] = error
            else:
                vars(error)[RECORD] = pack(entry.source_record).hex()
                without_message.add([None], [entry.id], [entry.payload])
                without_message.errors[-1] = error
        changes.failed.append((self._index, without_message))

    def _results_of(self, outputs: list[Entry], *, keeps_messages: bool) -> Events:
        """Return the events for the next stage."""
        ids = [output.id for output in outputs]
        payloads = [output.payload for output in outputs]
        times_us = [output.time_us for output in outputs]
        steps = Events()
        if keeps_messages:
            sequences = [output.sequence for output in outputs]
            steps.add(sequences, ids, payloads, [output.record for output in outputs], origins_us=times_us)
        else:
            steps.add([None] * len(outputs), ids, payloads, origins_us=times_us)
        results: list[Any] = [output.results for output in outputs]
        restore_digits(self._job, self._index, steps, results)
        return next_events(steps, results)

    # -- timers that no step has set ----------------------------------------------------------------------------------

    def retry_timers(self, keys: list[bytes], watermark_us: int) -> list[Write]:
        """Make the failed timers of these keys due again: at the watermark, unless events are held behind them."""
        self._job.flush()
        before = self._agenda.load_states(set(keys))
        failed = self._failed_timers.load(before)  # a stored failure may lack this record, so its due time is unknown
        for timer in failed.values():
            if not timer.held_count:
                timer.due_us = watermark_us
        after = {}
        for key, state in before.items():
            after[key] = with_timer(state, failed[key].due_us if key in failed else watermark_us)
        self.is_behind = True
        return self._agenda.save(before, after) + self._failed_timers.save(failed, [], list(failed), set())

    def convert_keyed_states(self, watermark_us: int, save_shape: Write) -> None:
        """Give timers to the states that the stage has stored as a `KeyedServer`, and commit them with `save_shape`.

        Each timer is due at once. The server then finds that it is early, and sets the real time instead of firing it.
        """
        keyed_states = StateTable(self._job.id, self._index)
        while True:
            self._job.flush()
            rows = keyed_states.page(self._job.queries, limit=CONVERSION_ROWS)
            if not rows:
                return
            before = {key: KeyState(key, state) for _, key, state in rows}
            after = {key: with_timer(state, watermark_us) for key, state in before.items()}
            delete_rows = partial(keyed_states.save, rows=[(0, key, None) for key in before])
            changes = Changes([delete_rows, *self._agenda.save(before, after), save_shape])
            self._job.outcome_queue.record(Progress(write=changes.write))
