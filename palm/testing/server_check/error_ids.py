"""Names an error by its symptom, so that the user can accept it and still hear of the function's other errors.

The id depends on no line number, argument, timing or budget.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator

from palm.testing.findings.facts import RESULT, leaves
from palm.testing.findings.outcomes import Difference
from palm.testing.server_check.calls import Workload


def error_id(server: str, workload: Workload, kind: str, difference: Difference, cause: str) -> str:
    """Return an id such as `shop.pay+status:race:5be1c2d7`. `cause` tells hangs and exceptions apart."""
    calls = (*workload.before, *workload.calls)
    arguments = {leaf for call in calls for _, leaf in leaves(call.payload) if type(leaf) is str}
    arguments.update(value for call in calls for _, value in call.headers)
    symptoms = set()
    for symptom, value in _symptoms(difference):
        for argument in sorted(filter(None, arguments), key=lambda text: (-len(text), text)):
            value = re.sub(rf"(?<!\w){re.escape(argument)}(?!\w)", "*", value)
        symptoms.add(re.sub(r"\d+", "0", f"{symptom}={value}"))
    digest = hashlib.sha256(repr((sorted(symptoms), cause)).encode()).hexdigest()[:8]
    return f"{server}.{'+'.join(workload.functions)}:{kind.replace(' ', '-')}:{digest}"


def _symptoms(difference: Difference) -> Iterator[tuple[str, str]]:
    """Yield the fields that have a wrong value, with that value, and the targets that have too much or too little."""
    missing, extra = difference
    for fact in extra:
        expected = [other for other in missing if other.target == fact.target]
        wrong = set(fact.fields).difference(*(other.fields for other in expected))
        if fact.kind == RESULT:  # the nearest serial answer depends on the order
            wrong = set(fact.fields)
        elif not expected or not wrong:
            wrong = {("<extra>", "")}
        yield from ((f"{fact.target} {name}", value) for name, value in wrong)
    for target in {fact.target for fact in missing} - {fact.target for fact in extra}:
        yield f"{target} <missing>", ""
