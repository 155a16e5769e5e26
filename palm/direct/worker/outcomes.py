"""The ways in which a row of a split can end."""

from __future__ import annotations

from itertools import islice
from typing import Any, Iterator, NamedTuple

from palm.core.message import Failure, Split, Status
from palm.direct.messages import Failed
from palm.direct.worker.ranges import Rows
from palm.named_jobs.unreadable import Unreadable
from palm.wire.failure import encode_failure

Outcome = bytes | list[bytes] | tuple[None, ...] | Failed | Unreadable | None
"""The result of a row, its results, `FLAT`, or why it has none. None means that it has not run."""

FLAT = (None,)
"""The outcome of a row whose result is in `Rows.result_cells`. For any number of results, it is repeated as often."""

SUCCESS_CLASSES = frozenset({bytes, list, tuple})


class Block(NamedTuple):
    """Rows with an outcome for each."""

    rows: Rows
    outcomes: list[Outcome]


def classes_of(outcomes: list[Any]) -> set[type]:
    """Return the classes of a block's outcomes. They are often all one object, which is much faster to count."""
    if outcomes and outcomes[0] is outcomes[-1] and outcomes.count(outcomes[0]) == len(outcomes):
        return {type(outcomes[0])}
    return set(map(type, outcomes))


def with_flat(outcomes: list[Any], results: Iterator[bytes]) -> list[Any]:
    """Replace each flat outcome with its encoded results."""
    return [list(islice(results, len(outcome))) if type(outcome) is tuple else outcome for outcome in outcomes]


def results_in(outcomes: list[Any]) -> list[bytes]:
    """Return the encoded results among these outcomes."""
    if classes_of(outcomes) == {bytes}:
        return outcomes
    encoded = (outcome for outcome in outcomes if type(outcome) in (bytes, list))
    return [result for outcome in encoded for result in ([outcome] if type(outcome) is bytes else outcome)]


def outcome_of_event(payload: Any, status: int) -> Outcome:
    """Convert the end of a message in a `Finished` event."""
    if status == Status.OK:
        return payload  # type: ignore[no-any-return]  # bytes
    if status in (Status.MANY, Status.EMPTY):
        return list(payload.results) if isinstance(payload, Split) else []
    if status in (Status.BUSY, Status.CANCELLED):
        return None
    return Failed(status, encode_failure(payload) if isinstance(payload, Failure) else b"")


def outcome_of_call(returned: Any) -> Outcome:
    """Convert a value that a `Runner` has returned. An `Outcome` stays as it is."""
    if type(returned) in SUCCESS_CLASSES:
        return returned  # type: ignore[no-any-return]  # see above
    if isinstance(returned, Status):
        return outcome_of_event(b"", returned)
    if isinstance(returned, Split):
        return outcome_of_event(returned, Status.MANY)
    if isinstance(returned, Failure):
        return outcome_of_event(returned, Status.FAILED)
    return returned  # type: ignore[no-any-return]  # see above
