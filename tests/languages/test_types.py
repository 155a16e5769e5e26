"""Checks the JavaScript library's type declarations with the TypeScript compiler."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.tools import require

HERE = Path(__file__).parent


@pytest.mark.long
def test_type_declarations_match_the_library() -> None:
    """`types.mts` contains valid uses, and invalid ones marked with `@ts-expect-error`."""
    tsc = Path(require("typescript")).resolve()
    types = ["--types", "node", "--typeRoots", str(tsc.parents[2] / "@types")]
    options = ["--noEmit", "--strict", "--module", "nodenext", "--target", "es2022", "--skipLibCheck"]
    options += ["--lib", "es2022"]  # without the DOM, whose declarations take a second to load
    node = [require("node"), "--no-opt", "--single-threaded-gc"]
    checked = subprocess.run([*node, tsc, *options, *types, HERE / "types.mts"], capture_output=True, text=True)
    assert (checked.stdout, checked.returncode) == ("", 0)
