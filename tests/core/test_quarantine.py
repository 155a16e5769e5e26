"""When suspects of later stages may be resent, and how many at a time."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.delivery.quarantine import CRASH_WINDOW_NS, MAX_CLEARING_NS, MAX_SUSPECTS, Quarantine
from tests.support.examples import scaled


def release_all(trials: Quarantine[int], living: set[int]) -> list[int]:
    gone: list[int] = []
    while (one := trials.pop_next(living)) is not None:
        gone.append(one)
    return gone


def test_suspects_with_one_death_go_in_groups() -> None:
    """The next is released when one of them ends."""
    trials, living = Quarantine[int](), set(range(20))
    for sequence in living:
        trials.add(sequence, sequence, 1)
    assert release_all(trials, living) == list(range(MAX_SUSPECTS))
    living -= {3, 5}
    assert release_all(trials, living) == [MAX_SUSPECTS, MAX_SUSPECTS + 1]


def test_suspect_with_two_deaths_goes_alone() -> None:
    """It waits for running suspects, and later ones wait for it."""
    trials, living = Quarantine[int](), {1, 2, 3}
    trials.add(1, 1, 1)
    assert release_all(trials, living) == [1]
    trials.add(2, 2, 2)
    trials.add(3, 3, 1)
    assert release_all(trials, living) == []
    living.remove(1)
    assert release_all(trials, living) == [2]
    living.remove(2)
    assert release_all(trials, living) == [3]


def test_cleared_suspects_are_released() -> None:
    """The others keep waiting, in order."""
    trials = Quarantine[int]()
    for sequence in (4, 3, 2, 1):
        trials.add(sequence, sequence, 1)
    assert trials.release(still_suspected={2, 4}) == [1, 3]
    assert release_all(trials, {2, 4}) == [2, 4]


def test_earlier_suspect_overtakes_those_that_wait_for_it_in_an_ordered_sink() -> None:
    """Its loss was reported late, and the sink runs nothing before it."""
    trials, living = Quarantine[int](), set(range(2 * MAX_SUSPECTS))
    for sequence in range(MAX_SUSPECTS, 2 * MAX_SUSPECTS):
        trials.add(sequence, sequence, 1)
    assert len(release_all(trials, living)) == MAX_SUSPECTS
    trials.add(0, 0, 2)
    assert trials.pop_next(living) is None
    assert trials.pop_next(living, in_order=True) == 0


def test_suspect_that_ended_while_waiting_is_dropped() -> None:
    """It was answered late, cancelled or expired."""
    trials = Quarantine[int]()
    trials.add(1, 1, 1)
    assert 1 in trials and release_all(trials, set()) == [] and not trials


@settings(max_examples=scaled(100))
@given(st.sets(st.integers(0, 30), min_size=1, max_size=2), st.data())
def test_only_poison_messages_reach_three_deaths(killers: set[int], data: st.DataObject) -> None:
    """A whole window starts with one death, and every suspect that runs with a poison message gets another."""
    trials, living, deaths = Quarantine[int](), set(range(31)), dict.fromkeys(range(31), 1)
    for sequence in data.draw(st.permutations(sorted(living))):
        trials.add(sequence, sequence, 1)
    under_way: list[int] = []
    while living:
        under_way = [one for one in under_way if one in living] + release_all(trials, living)
        assert under_way
        if not killers & set(under_way):
            living -= set(under_way)
            continue
        for one in under_way:
            deaths[one] += 1
            if deaths[one] >= 3:
                living.remove(one)
                assert one in killers
            else:
                trials.add(one, one, deaths[one])
        under_way = []
    assert all(deaths[killer] == 3 for killer in killers)


def test_isolated_suspect_waits_for_a_clear_route_but_not_forever() -> None:
    """The job is paused while the suspect waits, and for a moment after it starts."""
    trials, living = Quarantine[int](), {1}
    trials.add(1, 1, 2)
    assert trials.pop_next(living, 0, is_clear=lambda: False) is None
    assert trials.pop_next(living, MAX_CLEARING_NS - 1, is_clear=lambda: False) is None
    assert trials.pauses_job(living, MAX_CLEARING_NS - 1)
    assert trials.pop_next(living, MAX_CLEARING_NS, is_clear=lambda: False) == 1
    assert trials.pauses_job(living, MAX_CLEARING_NS + CRASH_WINDOW_NS - 1)
    assert not trials.pauses_job(living, MAX_CLEARING_NS + CRASH_WINDOW_NS)
    assert not trials.pauses_job(set(), MAX_CLEARING_NS), "the suspect has ended"
