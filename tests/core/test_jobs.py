"""A job's flights: where each message is, and when it is due to be resent."""

from __future__ import annotations

from palm.core.client.jobs import Flight, JobState
from palm.core.client.send_queue import Waiting
from palm.core.client.timeouts import RESEND_AFTER
from palm.core.event import JobSpec
from palm.core.peers.link import Link
from tests.core.nodes import CLIENT, FIRST, JOB, instance_of

S = 1_000_000_000


def job_with(count: int, *, deadline: int | None = None) -> tuple[JobState, Link]:
    job = JobState(JOB, JobSpec(route=FIRST, window=100, window_bytes=1 << 20, deadline=deadline), 0)
    job.usage.demanded = count
    job.add_payloads([b"x"] * count, 0)
    return job, Link(instance_of("one"), 0)


def send_flight(job: JobState, link: Link, *sequences: int, attempt: int = 1, now: int = 0) -> Flight:
    return job.mark_sent(Waiting(sequences, attempt, None), list(sequences), link, now)


def test_retries_are_due_after_5_10_and_20_seconds() -> None:
    """The timeout doubles up to its maximum. Its last second is used to query the instances."""
    for attempt, seconds in ((1, 5), (2, 10), (3, 20), (4, 20), (12, 20)):
        job, link = job_with(1)
        flight = send_flight(job, link, 0, attempt=attempt, now=S)
        assert job.next_timer_at() == seconds * S
        assert job.timeouts.pop_overdue(seconds * S - 1) == []
        assert job.timeouts.pop_overdue(seconds * S) == [flight]
        assert job.timeouts.mark_queried(flight, seconds * S) == [0] and job.next_timer_at() == S + seconds * S


def test_overdue_flight_is_returned_once() -> None:
    job, link = job_with(2)
    flight = send_flight(job, link, 0, 1)
    assert (
        job.timeouts.pop_overdue(RESEND_AFTER.first_ns) == [flight]
        and job.timeouts.pop_overdue(RESEND_AFTER.first_ns) == []
    )


def test_fully_answered_flight_is_never_due() -> None:
    job, link = job_with(3)
    send_flight(job, link, 0, 1, 2)
    job.end_messages([0, 1])
    assert job.next_timer_at() == RESEND_AFTER.first_ns - S and link.outstanding == 1
    job.end_messages([2])
    assert (
        job.next_timer_at() is None and job.timeouts.pop_overdue(RESEND_AFTER.first_ns) == [] and link.outstanding == 0
    )


def test_interleaved_answers_are_charged_to_the_right_flights() -> None:
    """Each flight and link loses only its own messages, and the rest are resent on time."""
    job, link = job_with(5)
    other = Link(instance_of("two"), 0)
    flight = send_flight(job, link, 0, 1, 3, 4)
    send_flight(job, other, 2)
    job.end_messages([0, 1, 2, 3])
    assert (link.outstanding, other.outstanding) == (1, 0)
    assert job.next_timer_at() == RESEND_AFTER.first_ns - S and job.timeouts.pop_overdue(RESEND_AFTER.first_ns) == [
        flight
    ]
    job.end_messages([4])
    assert job.next_timer_at() is None


def test_mark_flight_unsent_returns_its_open_messages() -> None:
    """Each is returned once, and no longer counts against the link."""
    job, link = job_with(3)
    flight = send_flight(job, link, 0, 1, 2)
    job.end_messages([1])
    assert job.mark_flight_unsent(flight) == [0, 2] and job.mark_flight_unsent(flight) == []
    assert link.outstanding == 0 and job.timeouts.flights() == [] and len(job.open_messages) == 2


def test_resent_message_is_not_recalled_with_its_first_flight() -> None:
    """It belongs only to its latest flight."""
    job, link = job_with(2)
    first = send_flight(job, link, 0, 1)
    assert [group.sequences for group in job.mark_unsent([1])] == [[1]]
    second = send_flight(job, link, 1, attempt=2)
    assert job.mark_flight_unsent(first) == [0] and job.mark_flight_unsent(second) == [1]


def test_mark_unsent_groups_messages_by_flight_and_skips_unsent_ones() -> None:
    """Each group remembers its attempt and link."""
    job, link = job_with(5)
    send_flight(job, link, 0, 1)
    send_flight(job, link, 2, 3, attempt=2)
    job.end_messages([0])
    groups = job.mark_unsent([0, 1, 2, 4])
    assert [(group.sequences, group.attempt, group.previous_link) for group in groups] == [
        ([1], 1, link),
        ([2], 2, link),
    ]
    assert link.outstanding == 1 and job.mark_unsent([1, 2]) == []


def test_watermark_is_the_first_open_message() -> None:
    """It advances as gaps close, up to the number sent."""
    job, link = job_with(4)
    send_flight(job, link, 0, 1, 2, 3)
    job.end_messages([1, 2])
    assert job.watermark == 0
    job.end_messages([0])
    assert job.watermark == 3
    job.end_messages([3])
    assert job.watermark == 4
    job.add_payloads([b"y"], 0)
    assert job.watermark == 4


def test_deadlines_expire_only_open_messages() -> None:
    """Each message's time starts when it is accepted."""
    job, link = job_with(2, deadline=3 * S)
    job.usage.demanded = 1
    job.add_payloads([b"z"], S)
    send_flight(job, link, 0, 1, 2)
    job.end_messages([0])
    assert job.next_timer_at() == 3 * S
    assert job.timeouts.pop_expired(3 * S - 1) == [] and job.timeouts.pop_expired(3 * S) == [1]
    job.end_messages([1])
    assert job.next_timer_at() == 4 * S and job.timeouts.pop_expired(4 * S) == [2]


def test_deadline_of_finished_messages_causes_no_wakeup() -> None:
    job, link = job_with(2, deadline=3 * S)
    send_flight(job, link, 0, 1)
    job.end_messages([0, 1])
    assert job.next_timer_at() is None


def test_held_bytes_track_the_payloads() -> None:
    """They are added on acceptance and removed at the end."""
    job, link = job_with(3)
    assert job.usage.held_bytes == 3
    send_flight(job, link, 0, 1, 2)
    job.end_messages([0, 2])
    assert job.usage.held_bytes == 1 and list(job.open_messages) == [1] and job.open_messages.payload(1) == b"x"


def test_confirmation_extends_the_timeout_only_after_a_query() -> None:
    """A duplicate confirmation changes nothing."""
    job, link = job_with(1)
    flight = send_flight(job, link, 0)
    due = job.next_timer_at()
    job.timeouts.confirm_held([0], S)
    assert job.next_timer_at() == due and job.timeouts.pop_overdue(RESEND_AFTER.first_ns) == [flight]
    job.timeouts.mark_queried(flight, RESEND_AFTER.first_ns)
    for now in (RESEND_AFTER.first_ns, RESEND_AFTER.first_ns + S):
        job.timeouts.confirm_held([0], now)
        assert job.next_timer_at() == 3 * RESEND_AFTER.first_ns - S
    [flight] = job.timeouts.pop_overdue(3 * RESEND_AFTER.first_ns)
    job.timeouts.mark_queried(flight, 3 * RESEND_AFTER.first_ns)
    job.timeouts.confirm_held([0], 3 * RESEND_AFTER.first_ns)
    assert job.next_timer_at() == 7 * RESEND_AFTER.first_ns - S


def test_moved_messages_are_remembered_until_they_end() -> None:
    """The instance's death then counts only against the open ones."""
    job, _ = job_with(3)
    job.deaths.record_moved(CLIENT, [0, 1])
    job.deaths.record_moved(CLIENT, [2])
    job.end_messages([1])
    assert job.deaths.pop_moved(CLIENT) == [0, 2] and job.deaths.pop_moved(CLIENT) == []
