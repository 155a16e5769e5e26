"""The reasons why a run without a failure may have proved nothing. Each makes it inconclusive, unless it is accepted.

Every kind of test has one setting, `allow_blind`, which lists the causes that it accepts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from palm.errors import BadRequest, HarnessError
from palm.sim.user_code.unsupported.real_io import UnseenEffect

REAL_SERVICE = "real-service"
"""A driver reached a real service or database, whose state no run resets."""
UNSEEN_WRITES = "unseen-writes"
"""A search saw writes that it could give no fault, such as those of C code or of another language."""
UNDECIDED = "undecided"
"""A model could not decide most of its histories."""
CAUSES = (REAL_SERVICE, UNSEEN_WRITES, UNDECIDED)


class BlindSpot(NamedTuple):
    """One of `CAUSES`, and a sentence that says what was seen."""

    cause: str
    text: str


def blind_spots_of(effects: Iterable[UnseenEffect]) -> list[BlindSpot]:
    """Classify the I/O that has bypassed the sandbox. A run without a search minds only `REAL_SERVICE`."""
    return [BlindSpot(REAL_SERVICE if effect.is_external else UNSEEN_WRITES, effect.text) for effect in effects]


def checked_causes(accepted: Collection[str], setting: str) -> frozenset[str]:
    """Return the causes in the user's setting, or raise `BadRequest` if it is not a list of `CAUSES`."""
    if isinstance(accepted, str) or not isinstance(accepted, Collection) or not set(accepted) <= set(CAUSES):
        raise BadRequest(f"{setting} must be a list of causes among {', '.join(CAUSES)}, but is {accepted!r:.200}")
    return frozenset(accepted)


def why_inconclusive(spots: Iterable[BlindSpot], accepted: Collection[str], setting: str) -> str:
    """Describe the blind spots that are not accepted and the setting that accepts them, or return "" if there is none.

    Args:
        setting: The setting as the user writes it, with `{}` for the list of causes, as in `allow_blind={}`.
    """
    left = [spot for spot in dict.fromkeys(spots) if spot.cause not in accepted]
    if not left:
        return ""
    causes = dict.fromkeys([*sorted(accepted), *(spot.cause for spot in left)])
    value = "[" + ", ".join(f'"{cause}"' for cause in causes) + "]"
    return f"{'; '.join(spot.text for spot in left)}. To accept that, set `{setting.format(value)}`"


def refuse_blind_pass(spots: Iterable[BlindSpot], accepted: Collection[str], setting: str) -> None:
    """Fail a test with `HarnessError` if `why_inconclusive` has a reason."""
    __tracebackhide__ = True
    if reason := why_inconclusive(spots, accepted, setting):
        raise HarnessError(f"this test is inconclusive: {reason}")
