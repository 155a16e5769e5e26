"""A Django site under `sim.serve_web`. Its settings are global, so it gets a process of its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.tools import require
from tests.support.users_project import command

pytest.importorskip("django")


@pytest.mark.parametrize("interface", ["wsgi", pytest.param("asgi", marks=pytest.mark.long)])
def test_the_site_passes_its_tests(interface: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require("postgres")
    monkeypatch.setenv("INTERFACE", interface)
    (tmp_path / "test_site.py").write_text(Path(__file__).with_name("django_site.py").read_text())
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "4 passed" in ended.stdout, ended.stdout + ended.stderr


def test_races_are_blamed_on_views_and_never_on_middleware(tmp_path: Path) -> None:
    require("postgres")
    (tmp_path / "test_views.py").write_text(Path(__file__).with_name("django_views.py").read_text())
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "32 passed" in ended.stdout, ended.stdout + ended.stderr
