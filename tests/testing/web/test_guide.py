"""The guide "Test a web application", followed as a reader would."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.tools import require
from tests.support.users_project import ROOT, command

VIEWS = """
from django.contrib.auth.decorators import login_required
from django.http import HttpResponse

@login_required
def profile(request):
    request.user.first_name = request.POST["name"]
    request.user.save()
    return HttpResponse()

urlpatterns.append(path("profile", profile))
"""


@pytest.mark.long
def test_the_race_is_reported_as_shown_and_its_fix_passes(tmp_path: Path) -> None:
    require("postgres")
    page = (ROOT / "docs" / "web-applications.md").read_text()
    app, test, reused, *_ = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    [shown] = re.findall(r"```text\n(.*?)```", page, re.DOTALL)
    (tmp_path / "jars.py").write_text(app)
    (tmp_path / "test_jars.py").write_text(f"import pytest\n{test}\n{reused}")
    output = command(tmp_path, "pytest --palm-budget 1").stdout
    assert "1 failed, 1 passed" in output
    report = re.sub(r" \(`.*?`\)", "", output)
    assert [line for line in shown.splitlines() if line.rstrip(".") not in report] == []
    (tmp_path / "jars.py").write_text(app.replace('%s", [name]', '%s FOR UPDATE", [name]'))
    assert "2 passed" in command(tmp_path, "pytest --palm-budget 1").stdout


@pytest.mark.parametrize("plugins", ["", pytest.param("-p pytest_django.plugin", marks=pytest.mark.long)])
def test_the_django_conftest_fits_a_new_project(tmp_path: Path, plugins: str) -> None:
    require("postgres")
    page = (ROOT / "docs" / "web-applications.md").read_text()
    conftest, test = re.findall(r"```py\n(.*?)```", page.partition("## Django")[2], re.DOTALL)[:2]
    assert command(tmp_path, "django startproject shop .").returncode == 0
    urls = tmp_path / "shop" / "urls.py"
    urls.write_text(urls.read_text() + VIEWS)
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_profile.py").write_text(test)
    ended = command(tmp_path, f"pytest --palm-budget 1 {plugins}")
    assert ended.returncode == 0 and "1 passed" in ended.stdout, ended.stdout + ended.stderr
    assert not (tmp_path / "db.sqlite3").exists()
