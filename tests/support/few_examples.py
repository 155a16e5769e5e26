"""A pytest plugin with the option `--few-examples`, which runs each model with a tenth of its examples.

It cuts the examples of Hypothesis. A model with its own loop takes them from `tests.support.examples.thinned`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture.engine import ConjectureRunner

from tests.support import examples


def is_model(item: pytest.Item) -> bool:
    """Return whether Hypothesis runs a test, or it has the mark `reaches` or `model`."""
    is_marked = any(mark.name in ("model", "reaches") for mark in item.iter_markers())
    # The lowest supported Hypothesis has this attribute, but not the public function of the same name.
    return is_marked or getattr(getattr(item, "obj", None), "is_hypothesis_test", False)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--few-examples", action="store_true", help="run each model with a tenth of its examples")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    # Other tests keep their examples, because they may need them all to find a planted bug.
    if not (item.config.getoption("few_examples") and is_model(item)):
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(examples, "are_few", True)
        # A profile would not do, because each model sets its own `max_examples`.
        patch.setattr(ConjectureRunner, "run", _with_few_examples(ConjectureRunner.run))
        return (yield)


def _with_few_examples(run: Callable[[ConjectureRunner], None]) -> Callable[[ConjectureRunner], None]:
    def run_few(runner: ConjectureRunner) -> None:
        runner.settings = settings(runner.settings, max_examples=examples.few(runner.settings.max_examples))
        run(runner)

    return run_few
