"""requirements.lock pins everything that the `dev` extra asks for. `bash tools/lock.sh` updates it."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
LINES = [line for line in (ROOT / "requirements.lock").read_text().splitlines() if not line.startswith("#")]


def requirements(lines: list[str]) -> Iterator[Requirement]:
    """Parse requirements, and replace those on PALM itself by the contents of their extras."""
    for requirement in map(Requirement, lines):
        if requirement.name == SETTINGS["project"]["name"]:
            for extra in requirement.extras:
                yield from requirements(SETTINGS["project"]["optional-dependencies"][extra])
        else:
            yield requirement


def test_lock_has_exact_versions_and_no_address() -> None:
    assert [line for line in LINES if not re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+)?", line)] == []


def test_lock_satisfies_every_requirement_for_development() -> None:
    locked = [
        (canonicalize_name(pin.name), exact.version) for pin in map(Requirement, LINES) for exact in pin.specifier
    ]
    wanted = [*SETTINGS["build-system"]["requires"], *SETTINGS["project"]["dependencies"], "palm-cluster[dev]"]
    unmet = [
        str(one)
        for one in requirements(wanted)
        if not any(name == canonicalize_name(one.name) and version in one.specifier for name, version in locked)
    ]
    assert not unmet, "run `bash tools/lock.sh`"
