"""The release checks run every `long` test, with a sample of its cases that depends only on the release."""

from collections import Counter
from types import SimpleNamespace

from tests.support.selections import mark_release_sample

SINGLE, SEEDED, RELEASED = "tests/a/test_a.py::test_a", "tests/b/test_b.py::test_b", "tests/released/test_c.py::test_c"
CASES = [SINGLE, *(f"{test}[{seed}]" for test in (SEEDED, RELEASED) for seed in range(101))]


def sample_of(cases, version):
    marks = {case: [] for case in cases}
    mark_release_sample([SimpleNamespace(nodeid=case, add_marker=marks[case].append) for case in cases], version)
    return [case for case in cases if marks[case] == ["release"]]


def test_sample_has_every_test_and_all_cases_of_compatibility():
    counts = Counter(case.partition("[")[0] for case in sample_of(CASES, "1.2.0"))
    assert counts == {SINGLE: 1, SEEDED: 6, RELEASED: 101}


def test_sample_changes_only_with_the_release():
    sample = sample_of(CASES, "1.2.0")
    assert sample_of(CASES, "1.2.0.dev0") == sample
    assert sample_of(CASES[1:], "1.2.0") == sample[1:]
    assert sample_of(CASES, "1.3.0") != sample
