"""The text with which `explore` repeats a failed run, such as `0/kill-after:sqlite:12/v0.17.0`.

It consists of a `Plan`, the release of PALM and, after an `@`, the example of a test with `@given`. A plan selects its
steps by number, and releases count different steps. With another release's plan, a test could pass without its fault.
"""

from __future__ import annotations

from palm.core.release import RELEASE
from palm.errors import BadRequest
from palm.testing.injection.plan import Plan


def token_for(plan: Plan, example: str = "") -> str:
    return f"{plan}/v{RELEASE}" + (f"@{example}" if example else "")


def plan_of(token: str) -> Plan:
    """Raises BadRequest if the text is not a replay token of this release."""
    text, _, release = token.partition("@")[0].partition("/v")
    plan = Plan.parse(text)
    if release != RELEASE:
        origin = f"is from PALM {release:.50}" if release else "names no release"
        raise BadRequest(
            f"the replay token {token!r:.200} {origin}, and may select a different run in PALM {RELEASE}: "
            "run the test without the token, and it will print a new one if it fails"
        )
    return plan
