"""A scenario that was saved from a failed test runs that test again."""

from pathlib import Path

import pytest

from palm.testing.rerun import rerun_test


@pytest.mark.parametrize("plugin", ["palm.pytest_plugin", "palm.testing.plugin"])
def test_saved_scenario_loads_the_plugin_by_the_name_that_it_has_stored(
    plugin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    (tmp_path / "test_clock.py").write_text("def test_clock(sim):\n    assert sim.now < 0, 'too late'\n")

    assert rerun_test(tmp_path, ["test_clock.py", "-p", plugin]) == "test_clock.py fails: AssertionError: too late"
