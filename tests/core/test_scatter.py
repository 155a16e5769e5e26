"""The open messages of a scatter-gather server: their tasks and their outcomes."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, invariant, multiple, rule

from palm.core.delivery.parts import FanOut, Path, item_at, path_of
from palm.core.effect import Invoke
from palm.core.kinds import Partial, ScatterPolicy
from palm.core.message import Batch, Death, Failure, Header, PartFailed, Payload, Split, Status, TaskKind
from palm.core.parallel.scatter import GATHER_BYTES, MAX_STALE_DEADLINES, Scatter, ScatterUpdate, Task
from tests.core.nodes import CLIENT, FIRST, JOB, batch_of, weight_of
from tests.support.examples import scaled
from tests.support.rare_states import reach

HEADER = Header(JOB, FIRST, 0)
RAISED = Failure("HANDLER_RAISED", "ValueError", "no", "", "one", "f", "x", 1)


def begun(scatter: Scatter, *items: int, invoke_id: int = 0, header: Header = HEADER) -> Task:
    return scatter.start(Invoke(invoke_id, batch_of(*items, header=header), None))


def split(count: int, fork: int = 7) -> Split:
    return Split(fork, (0,) * count, tuple(b"%d" % part for part in range(count)))


def over(
    scatter: Scatter, task: TaskKind, item: int, payload: Payload, status: int = Status.OK, now: int = 0
) -> ScatterUpdate:
    return scatter.on_tasks_finished(HEADER.with_task(task, item), [item], [payload], [status], now)


def part(sequence: int, index: int, count: int, fork: int = 7) -> int:
    return item_at(sequence, (FanOut(0, fork, index, count),))


def scattered(scatter: Scatter, sequence: int, count: int, now: int = 0) -> list[int]:
    """Open and scatter a message, and return its parts."""
    begun(scatter, sequence)
    (todo,) = over(scatter, TaskKind.SCATTER, sequence, split(count), Status.MANY, now).new_tasks
    return todo.batch.sequences


def ends(update: ScatterUpdate) -> list[tuple[int, Payload, int]]:
    return [
        (sequence, payload, status)
        for event in update.ended
        for sequence, payload, status in zip(
            event.sequences, event.payloads, event.statuses or [0] * len(event.payloads), strict=True
        )
    ]


def test_message_goes_through_scatter_parts_and_gather() -> None:
    """`gather` gets the results in order, and its outcome is the message's."""
    scatter = Scatter(ScatterPolicy())
    todo = begun(scatter, 3, invoke_id=9)
    assert (todo.batch.header.task, todo.batch.sequences, todo.batch.payloads) == (TaskKind.SCATTER, [3], [b"3"])
    (parts,) = over(scatter, TaskKind.SCATTER, 3, split(2), Status.MANY).new_tasks
    assert (parts.invoke_id, parts.batch.header.task) == (9, TaskKind.PART) and parts.batch.header.parts
    assert (parts.batch.sequences, parts.batch.payloads) == ([part(3, 0, 2), part(3, 1, 2)], [b"0", b"1"])
    assert over(scatter, TaskKind.PART, part(3, 1, 2), b"second").new_tasks == []
    (gather,) = over(scatter, TaskKind.PART, part(3, 0, 2), b"first").new_tasks
    assert (gather.batch.header.task, gather.batch.sequences) == (TaskKind.GATHER, [3])
    assert gather.batch.payloads == [(b"first", b"second")]
    update = over(scatter, TaskKind.GATHER, 3, b"both")
    assert [event.invoke_id for event in update.ended] == [9] and ends(update) == [(3, b"both", Status.OK)]
    assert len(scatter) == 0


def test_reported_deaths_are_passed_on_to_later_tasks() -> None:
    """A client may report them while the message is being scattered."""
    scatter, deaths = Scatter(ScatterPolicy()), (Death("one", CLIENT),)
    begun(scatter, 3)
    assert scatter.record_deaths(HEADER, [3, 4], deaths) == [(HEADER.with_task(TaskKind.SCATTER, 3), [3])]
    [parts] = over(scatter, TaskKind.SCATTER, 3, split(2), Status.MANY).new_tasks
    assert parts.batch.deaths == deaths


def test_message_fails_with_the_error_of_its_scatter() -> None:
    """It does not fail for having no parts."""
    scatter = Scatter(ScatterPolicy())
    begun(scatter, 3)
    assert ends(over(scatter, TaskKind.SCATTER, 3, RAISED, Status.FAILED)) == [(3, RAISED, Status.FAILED)]


def test_weights_of_the_parts_add_up_to_the_message() -> None:
    """A single part is a part too."""
    scatter = Scatter(ScatterPolicy())
    assert sum(map(weight_of, scattered(scatter, 0, 7))) == 1
    (alone,) = scattered(scatter, 1, 1)
    assert weight_of(alone) == 1 and [step.position for step in path_of(alone)] == [0]


def test_part_from_an_earlier_stage_is_scattered_like_any_message() -> None:
    """Its parts extend its path, and gathering restores it."""
    scatter = Scatter(ScatterPolicy())
    before: Path = (FanOut(0, 1, 2, 3),)
    item = item_at(5, before)
    begun(scatter, item, header=HEADER.for_item(item))
    (parts,) = over(scatter, TaskKind.SCATTER, item, split(2), Status.MANY).new_tasks
    assert parts.batch.sequences == [item_at(5, (*before, FanOut(0, 7, index, 2))) for index in range(2)]
    for one in parts.batch.sequences:
        update = over(scatter, TaskKind.PART, one, b"")
    assert update.new_tasks[0].batch.sequences == [item]


def test_thousands_of_parts_are_queued_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages take turns, and `gather` gets all the parts."""
    monkeypatch.setattr("palm.core.parallel.scatter.CHUNK_RESULTS", 2)
    scatter = Scatter(ScatterPolicy())
    begun(scatter, 0, 1)
    todo = over(scatter, TaskKind.SCATTER, 0, split(5), Status.MANY, 10).new_tasks
    todo += over(scatter, TaskKind.SCATTER, 1, split(3), Status.MANY, 11).new_tasks
    while scatter.deadline is not None:
        assert scatter.deadline <= 12, "the next chunk is due immediately"
        todo += scatter.tick(12).new_tasks
    sizes = [(int(one.batch.sequences[0]), one.batch.payloads) for one in todo]
    assert sizes == [(0, [b"0", b"1"]), (1, [b"0", b"1"]), (0, [b"2", b"3"]), (1, [b"2"]), (0, [b"4"])]
    parts = [part for one in todo for part in one.batch.sequences if int(part) == 0]
    assert parts == [part(0, index, 5) for index in range(5)]
    (gather,) = [one for each in parts for one in over(scatter, TaskKind.PART, each, b"").new_tasks]
    assert gather.batch.payloads == [(b"",) * 5]


def test_unqueued_parts_end_with_their_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier part has failed it, or the parts have timed out."""
    monkeypatch.setattr("palm.core.parallel.scatter.CHUNK_RESULTS", 1)
    scatter = Scatter(ScatterPolicy())
    (first,) = scattered(scatter, 0, 3)
    assert ends(over(scatter, TaskKind.PART, first, RAISED, Status.FAILED))
    assert scatter.tick(0).new_tasks == [] and scatter.deadline is None
    scatter = Scatter(ScatterPolicy(partial="show", part_deadline=100))
    (first,) = scattered(scatter, 0, 3)
    over(scatter, TaskKind.PART, first, b"a")
    (gather,) = scatter.tick(100).new_tasks
    (results,) = gather.batch.payloads
    assert isinstance(results, tuple) and results[0] == b"a" and len(results) == 3


def test_scatter_without_parts_fails_the_message() -> None:
    """The error suggests a fix."""
    scatter = Scatter(ScatterPolicy())
    begun(scatter, 17)
    ((_, failure, status),) = ends(over(scatter, TaskKind.SCATTER, 17, b"", Status.EMPTY))
    assert isinstance(failure, Failure) and status == Status.FAILED
    assert failure.text.startswith("scatter returned no parts for message 17 of job 1: yield at least one")


def test_failed_part_ends_its_message_at_once() -> None:
    """The error has the part's index, and the other results count as late."""
    scatter = Scatter(ScatterPolicy())
    first, second, third = scattered(scatter, 0, 3)
    update = over(scatter, TaskKind.PART, second, RAISED, Status.FAILED)
    assert ends(update) == [(0, RAISED._replace(text="part 1 of 3: no", indefinite=True), Status.FAILED)]
    assert update.cancelled_tasks == [(HEADER.with_task(TaskKind.PART, first), [first, second, third])]
    assert over(scatter, TaskKind.PART, first, b"").late_results == 1
    assert len(scatter) == 0


def test_dead_lettered_part_dead_letters_its_message() -> None:
    scatter = Scatter(ScatterPolicy())
    (only,) = scattered(scatter, 0, 1)
    ((_, _, status),) = ends(over(scatter, TaskKind.PART, only, RAISED, Status.DEAD_LETTERED))
    assert status == Status.DEAD_LETTERED


def test_failed_parts_are_skipped_or_shown() -> None:
    """`gather` gets only the other results, or each failure in its part's position."""
    expected: dict[Partial, Any] = {
        "skip": (b"a", None),
        "show": (b"a", PartFailed(1, "HANDLER_RAISED", "ValueError", "no"), None),
    }
    for partial, completed_split_messages in expected.items():
        scatter = Scatter(ScatterPolicy(partial=partial))
        first, second, third = scattered(scatter, 0, 3)
        over(scatter, TaskKind.PART, second, RAISED, Status.FAILED)
        over(scatter, TaskKind.PART, third, b"", Status.EMPTY)
        assert over(scatter, TaskKind.PART, first, b"a").new_tasks[0].batch.payloads == [completed_split_messages]


def test_message_fails_if_all_parts_are_skipped() -> None:
    """It fails with the first part's error."""
    scatter = Scatter(ScatterPolicy(partial="skip"))
    first, second = scattered(scatter, 0, 2)
    over(scatter, TaskKind.PART, second, RAISED, Status.FAILED)
    update = over(scatter, TaskKind.PART, first, RAISED._replace(text="other"), Status.FAILED)
    assert ends(update) == [(0, RAISED._replace(text="part 1 of 2: no", indefinite=True), Status.FAILED)]


def test_part_times_out_exactly_at_its_deadline() -> None:
    """The time starts when `scatter` returns. A later result is dropped."""
    scatter = Scatter(ScatterPolicy(partial="show", part_deadline=100))
    first, second = scattered(scatter, 0, 2, now=1_000)
    over(scatter, TaskKind.PART, first, b"a", now=1_050)
    assert scatter.deadline == 1_100
    assert scatter.tick(1_099).new_tasks == []
    update = scatter.tick(1_100)
    results = update.new_tasks[0].batch.payloads[0]
    assert isinstance(results, tuple) and results[0] == b"a"
    assert isinstance(results[1], PartFailed) and (results[1].part, results[1].reason) == (1, "TIMED_OUT")
    assert update.cancelled_tasks == [(HEADER.with_task(TaskKind.PART, second), [second])]
    assert over(scatter, TaskKind.PART, second, b"b").late_results == 1
    assert scatter.deadline is None


def test_timed_out_part_fails_its_message_by_default() -> None:
    """The error has the part's index."""
    scatter = Scatter(ScatterPolicy(part_deadline=2_000_000_000))
    first, _ = scattered(scatter, 0, 2)
    over(scatter, TaskKind.PART, first, b"a")
    ((_, failure, status),) = ends(scatter.tick(2_000_000_000))
    assert isinstance(failure, Failure) and status == Status.FAILED
    assert (failure.reason, failure.text) == ("TIMED_OUT", "part 1 of 2: did not finish within 2 s of being scattered")
    scattered(scatter, 1, 3)
    assert len(ends(scatter.tick(2_000_000_000))) == 1, "the first timeout ends the message"


def test_message_expires_with_any_of_its_tasks() -> None:
    """All tasks share its deadline."""
    for policy in (ScatterPolicy(), ScatterPolicy(partial="skip")):
        scatter = Scatter(policy)
        first, _ = scattered(scatter, 0, 2)
        assert ends(over(scatter, TaskKind.PART, first, b"", Status.EXPIRED)) == [(0, b"", Status.EXPIRED)]


def test_part_that_expires_at_its_worker_counts_as_timed_out() -> None:
    """If the deadline was the message's own, the message expires instead."""
    scatter = Scatter(ScatterPolicy(partial="show", part_deadline=100))
    scatter.start(Invoke(0, batch_of(0, 1), 120))
    for sequence, now, expires in ((0, 10, 110), (1, 20, 120)):
        (todo,) = over(scatter, TaskKind.SCATTER, sequence, split(1), Status.MANY, now).new_tasks
        assert todo.expires == expires
    assert scatter.deadline == 110
    (gather,) = over(scatter, TaskKind.PART, part(0, 0, 1), b"", Status.EXPIRED).new_tasks
    assert gather.expires == 120 and isinstance(gather.batch.payloads[0][0], PartFailed)
    assert ends(over(scatter, TaskKind.PART, part(1, 0, 1), b"", Status.EXPIRED)) == [(1, b"", Status.EXPIRED)]


def test_oversized_results_fail_their_message() -> None:
    """It fails before all of them have arrived."""
    scatter = Scatter(ScatterPolicy())
    first, second, _ = scattered(scatter, 0, 3)
    assert ends(over(scatter, TaskKind.PART, first, bytes(GATHER_BYTES))) == []
    ((_, failure, _),) = ends(over(scatter, TaskKind.PART, second, b"x"))
    assert isinstance(failure, Failure) and failure.reason == "TOO_LARGE"


def test_unexpected_answer_is_ignored() -> None:
    """It is a duplicate, or belongs to another execution, task or message."""
    scatter = Scatter(ScatterPolicy())
    first, _ = scattered(scatter, 0, 2)
    over(scatter, TaskKind.PART, first, b"a")
    for task, item in (
        (TaskKind.PART, part(0, 1, 2, fork=8)),
        (TaskKind.PART, first),
        (TaskKind.SCATTER, 0),
        (TaskKind.GATHER, 0),
        (TaskKind.PART, part(9, 0, 2)),
    ):
        update = over(scatter, task, item, b"")
        assert (update.late_results, update.new_tasks, update.ended) == (1, [], [])


def test_messages_can_be_dropped_by_job_or_all_at_once() -> None:
    """This works at every step."""
    scatter = Scatter(ScatterPolicy())
    scattered(scatter, 0, 2)
    begun(scatter, 1, 2, invoke_id=4)
    other = JOB._replace(number=2)
    begun(scatter, 0, header=Header(other, FIRST, 0), invoke_id=5)
    assert [(one.invoke_id, one.sequences) for one in scatter.drop(JOB, {1})] == [(4, [1])]
    dropped = scatter.drop(JOB)
    assert [(one.invoke_id, one.sequences) for one in dropped] == [(0, [0]), (4, [2])]
    assert [one.invoke_id for one in scatter.drop()] == [5] and len(scatter) == 0


def test_message_is_returned_when_its_task_is() -> None:
    """Its parts at workers are no longer needed."""
    scatter = Scatter(ScatterPolicy())
    parts = scattered(scatter, 0, 2)
    update = over(scatter, TaskKind.PART, parts[0], b"", Status.CANCELLED)
    assert ends(update) == [(0, b"", Status.CANCELLED)] and [items for _, items in update.cancelled_tasks] == [parts]


def test_ended_message_is_not_kept_until_its_part_deadline() -> None:
    """Memory use depends only on the open messages."""
    scatter = Scatter(ScatterPolicy(part_deadline=10**12))
    for sequence in range(4 * MAX_STALE_DEADLINES):
        (only,) = scattered(scatter, sequence, 1)
        over(scatter, TaskKind.PART, only, RAISED, Status.FAILED)
    assert len(scatter._timeouts) <= MAX_STALE_DEADLINES + 1


PARTIALS = st.sampled_from(["fail", "skip", "show"])
PART_DEADLINES = st.none() | st.integers(1, 100)
ENDINGS = st.sampled_from(["ok", "none", "raise", "late"])


class ScatterMachine(RuleBasedStateMachine):
    """Tasks end in any order and with any outcome, some twice, while time passes and jobs are dropped. Each message
    must end exactly once, with the right outcome.
    """

    waiting: Bundle[tuple[Header, int, bytes]] = Bundle("waiting")

    def __init__(self) -> None:
        super().__init__()
        self.scatter = Scatter(ScatterPolicy())
        self.partial: Partial = "fail"
        self.now = 0
        self.next = 0
        self.fork = 0
        self.open: set[int] = set()
        self.given: dict[int, list[bytes | None | PartFailed]] = {}

    @initialize(partial=PARTIALS, time=PART_DEADLINES)
    def choose_policy(self, partial: Partial, time: int | None) -> None:
        self.start_over(partial, time)

    @rule(partial=PARTIALS, time=PART_DEADLINES)
    def start_over(self, partial: Partial, time: int | None) -> None:
        """Start again as a new leader with another policy."""
        assert {item for one in self.scatter.drop() for item in one.sequences} == self.open
        self.scatter = Scatter(ScatterPolicy(partial=partial, part_deadline=time))
        self.partial = partial
        self.open, self.given = set(), {}

    @rule(target=waiting, count=st.integers(1, 3))
    def begin(self, count: int) -> Any:
        items = list(range(self.next, self.next + count))
        self.next += count
        self.open |= set(items)
        return self._record_task([begun(self.scatter, *items)])

    @rule(target=waiting, endings=st.lists(ENDINGS | st.none(), min_size=1, max_size=3), passes=st.integers(0, 100))
    def split_and_end_parts(self, endings: list[str | None], passes: int) -> Any:
        """Split a new message, and end some of its parts. Single steps rarely take a message as far as its gather."""
        [task] = self.begin(1).values
        parts = list(self.end(task, len(endings), "ok").values)
        tasks = [task, *parts]
        for part, how in zip(parts, endings, strict=True):
            if how is not None:
                tasks += self.end(part, 0, how).values
        return multiple(*tasks, *self.tick(passes).values)

    @rule(target=waiting, task=waiting, count=st.integers(0, 4), how=ENDINGS)
    def end(self, task: tuple[Header, int, bytes], count: int, how: str) -> Any:
        header, item, payload = task
        result: Payload = b"<" + payload + b">"
        status = {"ok": Status.OK, "none": Status.EMPTY, "raise": Status.FAILED, "late": Status.EXPIRED}[how]
        if how == "raise":
            result = RAISED
        elif how != "ok":
            result = b""
        elif header.task == TaskKind.SCATTER and count:
            self.fork += 1
            result, status = split(count, self.fork), Status.MANY
        update = self.scatter.on_tasks_finished(header, [item], [result], [status], self.now)
        if update.late_results:
            reach("a late result")
            assert (update.new_tasks, update.ended) == ([], [])
        elif header.task == TaskKind.SCATTER and isinstance(result, Split):
            self.given[item] = [b""] * count
        elif header.task == TaskKind.PART and int(item) in self.given:
            failed = PartFailed(path_of(item)[-1].position, RAISED.reason, RAISED.kind, RAISED.text)
            seen = {"ok": result, "none": None, "raise": failed, "late": failed}[how]
            self.given[int(item)][path_of(item)[-1].position] = seen  # type: ignore[call-overload]  # bytes where it is ok
        return self._apply_update(update)

    @rule(target=waiting, passes=st.integers(1, 60))
    def tick(self, passes: int) -> Any:
        self.now += passes
        update = self.scatter.tick(self.now)
        for header, items in update.cancelled_tasks:
            assert header.task == TaskKind.PART
            reach("a part misses its deadline")
            for item in items:
                if int(item) in self.given:
                    self.given[int(item)][path_of(item)[-1].position] = PartFailed(
                        path_of(item)[-1].position, "", "", ""
                    )
        assert self.scatter.deadline is None or self.scatter.deadline > self.now
        return self._apply_update(update)

    @rule()
    def drop(self) -> None:
        assert {item for one in self.scatter.drop(JOB) for item in one.sequences} == self.open
        self.open, self.given = set(), {}

    def _apply_update(self, update: ScatterUpdate) -> Any:
        for item, _, _ in ends(update):
            assert item in self.open
            self.open.remove(item)
            self.given.pop(item, None)
        return self._record_task(update.new_tasks)

    def _record_task(self, todos: list[Task]) -> Any:
        tasks = []
        for todo in todos:
            batch = todo.batch
            for item, payload in zip(batch.sequences, batch.payloads, strict=True):
                assert int(item) in self.open, "no task is created for a message that has ended"
                if batch.header.task == TaskKind.GATHER:
                    self._is_gathered(item, payload)
                tasks.append((batch.header, item, payload if isinstance(payload, bytes) else b""))
        return multiple(*tasks)

    def _is_gathered(self, item: int, payload: Payload) -> None:
        expected = self.given.pop(item)
        assert isinstance(payload, tuple)
        reach("a gather with a failed part" if PartFailed in map(type, expected) else "a complete gather")
        if self.partial == "skip":
            expected = [one for one in expected if not isinstance(one, PartFailed)]
        assert len(payload) == len(expected)
        for one, other in zip(payload, expected, strict=True):
            if isinstance(other, PartFailed):
                assert self.partial == "show" and isinstance(one, PartFailed) and one.part == other.part
            else:
                assert one == other

    @invariant()
    def open_messages_match_the_model(self) -> None:
        assert len(self.scatter) == len(self.open)
        for header, items in self.scatter.tasks_of(HEADER, sorted(self.open)):
            assert items and all(int(item) in self.open for item in items) and header.job.client == CLIENT


TestScatter = ScatterMachine.TestCase
TestScatter.pytestmark = [
    pytest.mark.reaches(
        "a late result", "a part misses its deadline", "a complete gather", "a gather with a failed part"
    )
]
TestScatter.settings = settings(max_examples=scaled(160), stateful_step_count=30, deadline=None)


def test_tasks_carry_their_messages_attempt_and_watermark() -> None:
    scatter = Scatter(ScatterPolicy())
    scatter.start(Invoke(0, Batch(HEADER, 4, [5, 6], [b"", b""], None, [1, 3]), 99))
    (todo,) = over(scatter, TaskKind.SCATTER, 6, split(2), Status.MANY).new_tasks
    assert (todo.batch.watermark, todo.batch.attempts, todo.expires) == (4, [3, 3], 99)
