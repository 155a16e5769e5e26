"""A sink gets exactly the messages that it accepts, in order and with little effort, whichever suspects it names."""

from __future__ import annotations

from random import Random

import pytest

from palm.errors import ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.isolation import with_suspect, write_isolating_rejections
from palm.named_jobs.rejections import MessageResults
from palm.named_jobs.run_state import RouteTraits
from palm.payloads.declared import StringForm

MESSAGES = 600

SUSPECTS = {
    "first": lambda rng, bad: bad[0],
    "last": lambda rng, bad: bad[-1],
    "none": lambda rng, bad: None,
    "unreliable": lambda rng, bad: rng.choice([None, 0, bad[0], bad[-1] + 1, 10**6]),
}


def isolate(rng: Random, bad_sequences: set[int], suspects: str) -> list[Output]:
    """Check one write, and return all its attempts."""
    attempts, accepted = list[Output](), list[Output]()

    def write(output: Output) -> None:
        attempts.append(output)
        if bad := [index for index, payload in enumerate(output.payloads) if payload == b"bad"]:
            suspect, error = SUSPECTS[suspects](rng, bad), ResultRejected("bad")
            raise error if suspect is None else with_suspect(error, suspect)
        accepted.append(output)

    messages = [
        MessageResults(sequence, str(sequence), (b"",) * (sequence % 3) + (b"bad" * (sequence in bad_sequences),))
        for sequence in Random(0).sample(range(MESSAGES), MESSAGES)
    ]
    rejections = write_isolating_rejections(write, "1", messages, StringForm.OTHER, RouteTraits(), pytest.fail)
    assert [error.sequence for _, error in rejections] == sorted(bad_sequences)
    good = [sequence for sequence in range(MESSAGES) if sequence not in bad_sequences for _ in range(sequence % 3 + 1)]
    assert [sequence for output in accepted for sequence in output.sequences] == good
    assert sorted(accepted, key=lambda output: output.id) == accepted
    return attempts


@pytest.mark.parametrize("count", [1, 2, 12, 200, MESSAGES])
def test_only_rejected_messages_fail_and_an_id_always_means_the_same_results(count: int) -> None:
    rng, outputs_by_id = Random(count), dict[str, Output]()
    for suspects in SUSPECTS:
        attempts = isolate(rng, set(rng.sample(range(MESSAGES), count)), suspects)
        assert all(outputs_by_id.setdefault(output.id, output).ids == output.ids for output in attempts)
        assert sum(map(len, attempts)) <= 25 * len(attempts[0])
        if suspects in ("first", "last"):
            assert len(attempts) <= 1 + 3.5 * count
