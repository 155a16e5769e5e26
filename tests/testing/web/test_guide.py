"""The guide "Test a web application", followed as a reader would."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.tools import require
from tests.support.users_project import ROOT, command


@pytest.mark.long
def test_the_race_is_reported_as_shown_and_its_fix_passes(tmp_path: Path) -> None:
    require("postgres")
    page = (ROOT / "docs" / "web-applications.md").read_text()
    app, test, reused, _ = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    _, shown = re.findall(r"```text\n(.*?)```", page, re.DOTALL)
    (tmp_path / "jars.py").write_text(app)
    (tmp_path / "test_jars.py").write_text(f"import pytest\n{test}\n{reused}")
    output = command(tmp_path, "pytest --palm-budget 1").stdout
    assert "1 failed, 1 passed" in output
    report = re.sub(r" \(`.*?`\)", "", output)
    assert [line for line in shown.splitlines() if line.removesuffix(".") not in report] == []
    (tmp_path / "jars.py").write_text(app.replace('%s", [name]', '%s FOR UPDATE", [name]'))
    assert "2 passed" in command(tmp_path, "pytest --palm-budget 1").stdout
