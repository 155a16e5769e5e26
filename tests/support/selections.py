"""A pytest plugin that adds the marks by which `tools/test.sh`, CI and the release checks select tests.

The short selection has the first case of every model, all tests in `UNIT_TESTS`, and a sample of every other file. That
sample is the tests that the file marks as `short`, or else its first one. A new file therefore needs no entry here.
It has nothing from `NOT_SAMPLED` and `SLOW_FILES`.

The `long` tests take hours, mostly because some have hundreds of seeds or parameters. The release checks therefore run
a sample of each test's cases.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Generator
from math import ceil
from pathlib import Path

import pytest

import palm
from tests.support.few_examples import is_model

UNIT_TESTS = tuple(f"tests/{name}/" for name in ("core", "fake_etcd", "messaging", "payloads", "runtime", "wire"))
"""The folders whose tests usually take milliseconds."""

NOT_SAMPLED = ("tests/browser/", "tests/hosts/", "tests/languages/", "tests/released/", "tests/typing/")
"""The folders in which even one test is slow, because it needs a browser, root, a compiler or an earlier release."""

SLOW_FILES = tuple(Path(__file__).with_name("slow_files.txt").read_text().split())
"""The other files that are not sampled, because their samples take more than a second of CPU time, or wait for long."""

CASES_PER_SAMPLE = 20
"""The release checks run one of this many `long` cases of a test, and at least one."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare each worker of the short selection the import of the files that it leaves out."""
    is_short = config.getoption("markexpr") == "short and not long"
    if is_short and not is_sampled(collection_path.relative_to(config.rootpath).as_posix()):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None, object, object]:
    """Add the marks before `-m` selects by them."""
    mark_representatives(items)
    mark_short([item for item in items if not item.get_closest_marker("long")])
    mark_release_sample([item for item in items if item.get_closest_marker("long")], palm.__version__)
    return (yield)


def mark_representatives(items: list[pytest.Item]) -> None:
    """Mark the first case of each file whose tests are all `long`, unless the file names its own representatives."""
    covered = {item.path for item in items if not item.get_closest_marker("long")}
    mark_first_cases([item for item in items if item.path not in covered], "representative")


def is_sampled(test: str) -> bool:
    return not test.startswith(NOT_SAMPLED + SLOW_FILES)


def mark_short(items: list[pytest.Item]) -> None:
    mark_first_cases([item for item in items if is_sampled(item.nodeid)], "short")
    sampled_models = set()
    for item in items:
        if item.nodeid.startswith(UNIT_TESTS):
            item.add_marker("short")
        if is_model(item):
            item.add_marker("model")
            function = item.nodeid.partition("[")[0]
            if is_sampled(function) and function not in sampled_models:
                item.add_marker("short")
                sampled_models.add(function)


def mark_release_sample(items: list[pytest.Item], version: str) -> None:
    """Mark some cases of each test, and all cases in `tests/released`, which has one for each earlier release.

    The sample depends only on the test and the release. A check is therefore repeatable, even for a single folder, and
    the next release tries other cases.
    """
    release = version.partition(".dev")[0]
    cases_by_test = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for test, cases in cases_by_test.items():
        if not test.startswith("tests/released/"):
            count = ceil(len(cases) / CASES_PER_SAMPLE)
            cases = random.Random(f"{release} {test}").sample(cases, count)
        for case in cases:
            case.add_marker("release")


def mark_first_cases(items: list[pytest.Item], mark: str) -> None:
    """Mark the first case of each file in which no test has the mark."""
    covered = {item.path for item in items if item.get_closest_marker(mark)}
    for item in items:
        if item.path not in covered:
            item.add_marker(mark)
            covered.add(item.path)
