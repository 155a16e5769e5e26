"""The examples of the previous release's manual work with the working tree, except for the intended breaks."""

from __future__ import annotations

import re
from itertools import chain
from pathlib import Path

import pytest

from tests.released.manual import runners
from tests.released.manual.breaks import BREAKS, SEARCHES_OF_EXAMPLES
from tests.released.manual.interface import exists
from tests.released.trees import PREVIOUS, tree_of
from tests.support.pages import code_blocks

INTENDED_FAILURES = {test for intended in BREAKS.values() for test in intended.failing_tests}


@pytest.fixture
def checkout(tmp_path: Path, run_folder: Path) -> Path:
    tree_of(PREVIOUS, run_folder)  # skips the test without git or the history
    runners.make_checkout(tmp_path / "checkout")
    return tmp_path / "checkout"


@pytest.mark.timeout(1200)  # its time grows with the number of changed pages
@pytest.mark.parametrize(
    "marks", ["not long or representative", pytest.param("long and not representative", marks=pytest.mark.long)]
)
@pytest.mark.parametrize("part", [("README.md", "docs"), ("examples",)], ids=["pages", "folders"])
def test_examples_that_the_working_tree_has_changed_still_work(checkout: Path, marks: str, part: tuple[str]) -> None:
    """The working tree's own tests run the unchanged ones."""
    changed = [test for test in runners.runners_of_changed_examples(checkout, part) if test not in INTENDED_FAILURES]
    tests = [*runners.CHECKS_OF_ALL_PAGES, *changed]
    failed, output = runners.run(checkout, tests, "-m", marks)
    assert failed <= INTENDED_FAILURES, output


@pytest.mark.parametrize(
    "test",
    [
        pytest.param(test, marks=[pytest.mark.long, pytest.mark.timeout(900)]) if test in SEARCHES_OF_EXAMPLES else test
        for test in sorted(INTENDED_FAILURES)
    ],
)
def test_example_with_an_intended_break_fails(checkout: Path, test: str) -> None:
    failed, output = runners.run(checkout, [test])
    assert failed == {test}, output


def test_old_examples_that_break_are_selected_and_fail(checkout: Path) -> None:
    """A page and a folder are made to use a method that the working tree lacks."""
    for file in "docs/store.md", "examples/store/guests.py":
        text = (checkout / file).read_text(encoding="utf-8")
        (checkout / file).write_text(text.replace("self.store.", "self.former_store."), encoding="utf-8")
    [of_page], of_folder = runners.RUNNERS["docs/store.md"], f"{runners.DEFAULT_RUNNER}[store]"
    assert {of_page, runners.DEFAULT_RUNNER} <= set(runners.runners_of_changed_examples(checkout))

    failed, output = runners.run(checkout, [of_page, of_folder, f"{runners.DEFAULT_RUNNER}[flow]"])

    assert failed == {of_page, of_folder} and "former_store" in output, output


def test_every_page_and_runner_exists(checkout: Path) -> None:
    """A renamed test would otherwise be noticed only once its page changes."""
    by_source = runners.runners_in(checkout)
    failed, output = runners.run(checkout, chain(*by_source.values()), "--collect-only")
    assert not failed, output
    assert [source for source in by_source if not (checkout / source).exists()] == []


def test_names_that_the_examples_take_from_palm_exist(checkout: Path) -> None:
    """This includes the blocks that no test runs."""
    pages = [checkout / "README.md", *checkout.glob("docs/*.md"), *checkout.glob("docs/reference/*.md")]
    blocks = [block for page in pages for block in code_blocks(page.read_text(encoding="utf-8"))]
    code = "\n".join(text for language, text in blocks if language in ("python", "py"))
    names = set(re.findall(r"(?<![\w./\"-])palm(?:\.\w+)+", code))
    for module, imported in re.findall(r"from (palm[\w.]*) import ([\w, ]+)", code):
        names.update(f"{module}.{name.split()[0]}" for name in imported.split(","))
    removed = {entry for intended in BREAKS.values() for entry in intended.removed}
    assert len(names) > 20
    assert {name for name in names if not exists(name)} <= removed
