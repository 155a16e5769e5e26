"""On which event loop the async fixtures of an explored web test run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.users_project import command

OPTIONS = {
    "strict": "-p pytest_asyncio.plugin -o asyncio_default_fixture_loop_scope=function",
    "auto": "-p pytest_asyncio.plugin -o asyncio_default_fixture_loop_scope=function --asyncio-mode auto",
    "anyio": "-p anyio.pytest_plugin",
}


@pytest.mark.parametrize("plugin", OPTIONS)
def test_fixtures_that_request_sim_run_on_its_loop(
    plugin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLUGIN", plugin)
    (tmp_path / "test_fixtures.py").write_text(Path(__file__).with_name("async_fixtures.py").read_text())
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings =\n error\n ignore::palm.testing.WeakTestWarning")
    ended = command(tmp_path, f"pytest {OPTIONS[plugin]}")
    assert "8 passed, 1 error" in ended.stdout, ended.stdout + ended.stderr
    assert "test_an_error_is_reported - KeyError" in ended.stdout
