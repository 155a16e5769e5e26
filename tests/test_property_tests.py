"""Follows the guide to property-based tests, and runs the README's test and fix."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from tests.support.pages import DOCS, code_blocks, file_name
from tests.support.users_project import command

FEW_EXAMPLES = """
from hypothesis import settings

settings.register_profile("few", derandomize=True, max_examples={})
settings.load_profile("few")
"""


@pytest.mark.long
def test_each_test_of_the_guide_finds_and_shrinks_its_bug(tmp_path: Path) -> None:
    """Any one fault may take the place of the guide's crash. Passing tests get fewer examples than the reader's."""
    blocks = code_blocks((DOCS / "property-tests.md").read_text(encoding="utf-8"))
    exit_codes = []
    for (language, text), (_, shown) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        if language == "python":
            (tmp_path / file_name(text)).write_text(text)
        elif language == "sh":
            (tmp_path / "conftest.py").write_text(FEW_EXAMPLES.format(20 if "passed" in shown else 100))
            done = command(tmp_path, text.strip())
            exit_codes.append(done.returncode)
            output = re.sub(r"state\.(crash|freeze|cut)\(.*", "state.crash(index=0)", done.stdout)
            for line in shown.splitlines():
                assert line == "..." or line.strip() in output, done.stdout
            steps = output.partition("short test summary")[0]  # in CI, the summary repeats them
            assert steps.count("state.crash") <= 1 and steps.count("state.send") <= 1, done.stdout
    assert exit_codes == [1, 1, 0]


def test_property_of_the_readme_holds(tmp_path: Path) -> None:
    for language, text in code_blocks((DOCS.parent / "README.md").read_text(encoding="utf-8")):
        if language == "python":
            (tmp_path / file_name(text)).write_text(text)
    (tmp_path / "conftest.py").write_text(FEW_EXAMPLES.format(5))
    done = command(tmp_path, "pytest test_text.py")
    assert done.returncode == 0, done.stdout


@pytest.mark.long
def test_fix_in_the_readme_passes_palm_check(tmp_path: Path) -> None:
    blocks = code_blocks((DOCS.parent / "README.md").read_text(encoding="utf-8"))
    [server] = [text for _, text in blocks if text.startswith("# seats.py")]
    [fix] = [text for _, text in blocks if "put_if_absent" in text]
    (tmp_path / "seats.py").write_text(server.partition("    @palm.rpc")[0] + textwrap.indent(fix, "    "))
    done = command(tmp_path, "palm check seats.py")
    assert done.returncode == 0 and "0 errors, 0 questions. Checked 1 of 1" in done.stdout, done.stdout
