"""Lets `explore` and Hypothesis's `@given` decorate the same test, in either order.

Hypothesis is imported only if the test module has already imported it. Hypothesis has no public way to change a
decorated test's settings or to identify the current example, so this module uses the same private attributes as
Hypothesis's own pytest plugin.
"""

from __future__ import annotations

import sys
from typing import Any

MAX_EXAMPLES = 20
"""The default number of Hypothesis examples for a test under `explore`. The number of examples is lower than
Hypothesis's default of 100, so that the time budget allows about a dozen test runs for each example.
"""

_SETTINGS = "_hypothesis_internal_use_settings"


def is_given_test(test: object) -> bool:
    return bool(getattr(test, "is_hypothesis_test", False))


def adjust_settings(test: Any) -> None:
    """Switch off Hypothesis's deadline and some of its health checks. They would reject a test under `explore`, which
    reruns the test many times for each example.
    """
    hypothesis = sys.modules.get("hypothesis")
    if hypothesis is None:
        return
    test = getattr(test, "__func__", test)
    before = getattr(test, _SETTINGS, None) or hypothesis.settings.default
    is_default = before.max_examples == hypothesis.settings.get_profile("default").max_examples
    # Hypothesis does not record which options `@settings` was given, so an explicit 100 looks like its default.
    is_chosen = getattr(test, "_hypothesis_internal_settings_applied", False)
    checks = (hypothesis.HealthCheck.function_scoped_fixture, hypothesis.HealthCheck.too_slow)
    after = hypothesis.settings(
        before,
        deadline=None,
        max_examples=MAX_EXAMPLES if is_default and not is_chosen else before.max_examples,
        phases=[phase for phase in before.phases if phase is not hypothesis.Phase.explain],
        report_multiple_bugs=False,
        suppress_health_check=[*before.suppress_health_check, *checks],
    )
    setattr(test, _SETTINGS, after)


def copy_settings(source: Any, target: Any) -> None:
    """Copy the attributes set by Hypothesis's `@settings` and `@reproduce_failure` from a wrapper to the inner test."""
    vars(target).update({name: value for name, value in vars(source).items() if name.startswith("_hypothesis_")})


def example_count() -> int | None:
    """Return the maximum number of examples that Hypothesis generates for the running test, or None if the test does
    not use `@given`.
    """
    hypothesis = sys.modules.get("hypothesis")
    if hypothesis is None or not hypothesis.currently_in_test_context():
        return None
    count: int = hypothesis.settings.default.max_examples
    return count


def current_example() -> str:
    """Return the current Hypothesis example, encoded for `reproduce_example`. Returns "" for an explicit `@example`."""
    from hypothesis.control import current_build_context
    from hypothesis.core import encode_failure

    data = current_build_context().data
    choices = data.choices if hasattr(data, "choices") else data.buffer  # type: ignore[attr-defined]  # before 6.124
    return encode_failure(choices).decode() if choices else ""


def reproduce_example(test: Any, blob: str) -> None:
    import hypothesis

    hypothesis.reproduce_failure(hypothesis.__version__, blob.encode())(getattr(test, "__func__", test))
