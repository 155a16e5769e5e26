"""`--hypothesis-seed` chooses the examples under every profile."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.users_project import command

TEST = """
from hypothesis import given, settings, strategies

@settings(max_examples=3)
@given(strategies.integers(0, 2**64))
def test_prints(number):
    print("example", number)
"""


@pytest.mark.long
@pytest.mark.parametrize("profile", ["", "--hypothesis-profile=first"])
def test_examples_follow_the_seed(profile: str, tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(TEST)

    def examples(seed: int) -> list[str]:
        plugins = "-p tests.support.hypothesis_profiles -p hypothesispytest"
        done = command(tmp_path, f"pytest -s {plugins} {profile} --hypothesis-seed={seed}")
        assert done.returncode == 0, done.stdout + done.stderr
        return [line for line in done.stdout.splitlines() if line.startswith("example")]

    assert examples(1) == examples(1) != examples(2)
