"""Reads from a pytest item the code that prepares its test, and the argument that selects it."""

from __future__ import annotations

import os

import pytest


def fixture_code(item: pytest.Function) -> list[object]:
    """Return the class of a test, and the functions of its fixtures."""
    definitions = item._fixtureinfo.name2fixturedefs.values()
    return [item.cls, *(definition.func for overrides in definitions for definition in overrides)]


def node_argument(item: pytest.Item) -> str:
    """Return the pytest argument that selects the test, relative to the directory in which pytest was started."""
    return f"{os.path.relpath(item.path, item.config.invocation_params.dir)}::{item.nodeid.partition('::')[2]}"
