"""This release of PALM, and the refusal of peers that are too old to share a cluster or a journal with it."""

from __future__ import annotations

import re

RELEASE = "0.17.1.dev0"
"""The version in `pyproject.toml`. The installed metadata would be wrong once the package is upgraded on disk."""

OLDEST_PEER = "0.16.0"
"""The oldest release whose processes can run beside this one's."""

_MAJOR_AND_MINOR = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})")


def is_too_old(release: str) -> bool:
    """Whether a peer's stated release is older than `OLDEST_PEER`.

    A missing or unreadable release proves nothing, because 0.16.0 often omits it or states "unknown".
    """
    stated = _major_and_minor(release)
    return bool(stated) and stated < _major_and_minor(OLDEST_PEER)


def old_peer_refusal(peer: str, release: str = "") -> str:
    """Return the reason for refusing an old peer, with the step to take.

    `peer` is the sentence's subject, such as "the client". Omit `release` if only a missing feature shows its age.
    """
    theirs = f"PALM {release}" if is_too_old(release) else f"a release of PALM older than {OLDEST_PEER}"
    return f"{peer} runs {theirs}, which cannot work with PALM {RELEASE}: stop it, or upgrade it to {OLDEST_PEER} first"


def _major_and_minor(release: str) -> tuple[int, ...]:
    numbers = _MAJOR_AND_MINOR.match(release)
    return tuple(map(int, numbers.groups())) if numbers else ()
