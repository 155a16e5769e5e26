"""A pytest plugin that adds the marks by which `tools/test.sh`, CI and the release checks select tests.

The short selection has the first case of every model, all tests in `UNIT_TESTS`, and a sample of every other file. That
sample is the tests that the file marks as `short`, or else its first one. A new file therefore needs no entry here.

The `long` tests take hours, mostly because some have hundreds of seeds or parameters. The release checks therefore run
a sample of each test's cases.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Generator
from math import ceil

import pytest

import palm
from tests.support.few_examples import is_model

UNIT_TESTS = tuple(f"tests/{name}/" for name in ("core", "fake_etcd", "messaging", "payloads", "runtime", "wire"))
"""The folders whose tests usually take milliseconds."""

NOT_SAMPLED = ("tests/browser/", "tests/hosts/", "tests/languages/", "tests/released/", "tests/typing/")
"""The folders in which even one test is slow, because it needs a browser, root, a compiler or an earlier release."""

SLOW_FILES = (
    "tests/check/test_containers.py",
    "tests/check/test_django.py",
    "tests/check/test_early_reports.py",
    "tests/check/test_headers.py",
    "tests/check/test_libraries.py",
    "tests/check/test_only.py",
    "tests/check/test_repeats.py",
    "tests/check/test_saved_calls.py",
    "tests/check/test_search.py",
    "tests/check/test_service_ids.py",
    "tests/check/test_steering.py",
    "tests/check/test_verdicts.py",
    "tests/cli/test_why.py",
    "tests/client/test_faults.py",
    "tests/conformance/test_child_processes_real.py",
    "tests/conformance/test_patterns_real.py",
    "tests/conformance/test_recording_real.py",
    "tests/conformance/test_registry_faults_real.py",
    "tests/conformance/test_scenarios_real.py",
    "tests/conformance/test_stores_real.py",
    "tests/connectors/test_kafka.py",
    "tests/connectors/test_nights_on_s3.py",
    "tests/connectors/test_small_jobs_on_s3.py",
    "tests/connectors/test_table_schema.py",
    "tests/django/test_worker_processes.py",
    "tests/gateway/test_paused_readers.py",
    "tests/gateway/test_prometheus.py",
    "tests/lab/test_determinism.py",
    "tests/manual/test_chat_example.py",
    "tests/manual/test_property_tests.py",
    "tests/manual/test_tables_guide.py",
    "tests/named_jobs/streams/test_crashes.py",
    "tests/named_jobs/test_reduction_restarts.py",
    "tests/net/test_shortcuts.py",
    "tests/process/test_slow_link.py",
    "tests/reproduce/test_real_failures.py",
    "tests/server/test_many_live_streams.py",
    "tests/tasks/test_real_options.py",
    "tests/tasks/test_without_etcd.py",
    "tests/testing/suite_check/test_coverage.py",
    "tests/testing/suite_check/test_django.py",
    "tests/testing/suite_check/test_drivers.py",
    "tests/testing/suite_check/test_last_seat.py",
    "tests/testing/suite_check/test_reports.py",
    "tests/testing/test_django_in_simulator.py",
    "tests/testing/test_explore_in_pytest.py",
    "tests/testing/test_machine_tasks.py",
    "tests/testing/test_pytest_versions.py",
    "tests/testing/web/test_databases.py",
    "tests/testing/web/test_django.py",
    "tests/testing/web/test_django_databases.py",
    "tests/testing/web/test_guide.py",
)
"""The other files that are not sampled, because one test takes several seconds."""

CASES_PER_SAMPLE = 20
"""The release checks run one of this many `long` cases of a test, and at least one."""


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


def mark_short(items: list[pytest.Item]) -> None:
    mark_first_cases([item for item in items if not item.nodeid.startswith(NOT_SAMPLED + SLOW_FILES)], "short")
    sampled_models = set()
    for item in items:
        if item.nodeid.startswith(UNIT_TESTS):
            item.add_marker("short")
        if is_model(item):
            item.add_marker("model")
            function = item.nodeid.partition("[")[0]
            if function not in sampled_models:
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
