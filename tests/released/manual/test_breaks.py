"""Each intended break has its upgrade step, and really occurs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.manual.breaks import BREAKS, Program
from tests.released.trees import COMMITS, PREVIOUS, ROOT, copy_for_release, released
from tests.support import forked

__all__ = ["released"]  # a fixture

PROGRAMS = [
    pytest.param(program, id=f"{name} {number}")
    for name, intended in BREAKS.items()
    for number, program in enumerate(intended.programs, 1)
]


@pytest.mark.parametrize("name", BREAKS)
def test_break_has_evidence_and_its_step_is_on_the_upgrading_page(name: str) -> None:
    step, *evidence = BREAKS[name]
    page = (ROOT / "docs/upgrading.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## From {list(COMMITS)[-1]}\n")[2].partition("\n## ")[0]
    assert any(evidence)
    assert step and step in " ".join(section.split())


@pytest.mark.parametrize("release", [PREVIOUS])
@pytest.mark.parametrize("program", PROGRAMS)
def test_program_worked_on_the_previous_release_and_breaks_now(program: Program, released: str, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    script = tmp_path / "new/program.py"
    script.write_text(program.source)
    old_script = copy_for_release(str(script), released, tmp_path / "old")
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    options = {"env": variables, "capture_output": True, "text": True, "timeout": 120}

    before = subprocess.run([sys.executable, old_script], cwd=tmp_path / "old", **options)
    now = forked.run([sys.executable, script], cwd=tmp_path / "new", **options)

    assert (before.returncode, before.stdout.strip()) == (0, program.before), before.stderr
    assert program.now not in before.stdout + before.stderr
    assert program.now in now.stdout + now.stderr
