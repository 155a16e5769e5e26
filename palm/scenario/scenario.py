"""The entry points for reading a scenario: `load` for a file, and `parse` for text.

Loading or parsing validates the whole scenario, including that every host, server and job that it mentions is declared.
Every mistake in a scenario raises a `palm.errors.ScenarioError` with a message of the form `file:line: key: expected
..., found ...`.
"""

from __future__ import annotations

import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

from palm.errors import ScenarioError
from palm.scenario import yaml_strict
from palm.scenario.calibration import apply_calibration
from palm.scenario.distributions import shared_schemas
from palm.scenario.jobs import route_schema
from palm.scenario.model import SCENARIO_VERSION, read_format
from palm.scenario.model import VERSION as VERSION
from palm.scenario.model import Scenario as Scenario
from palm.scenario.parsers import parse_block, schema_of
from palm.scenario.references import check_references
from palm.scenario.service_links import mark_services
from palm.scenario.yaml_strict import YamlMapping


def load(path: str | Path) -> Scenario:
    """Read and validate a scenario file."""
    text = yaml_strict.read_file(path)
    try:
        return parse(text, str(path))
    except ScenarioError as error:
        if Path(path).suffix != ".py":
            raise
        raise ScenarioError(
            f"{path}: expected a scenario, which is a YAML file, found a Python file. To test a server, run "
            f"`palm check {shlex.quote(str(path))}`, write a pytest test (docs/testing.md), or name the server in a "
            "scenario (docs/scenarios.md)"
        ) from error


def parse(text: str, file: str = "scenario") -> Scenario:
    """Parse and validate the YAML text of a scenario. The file name `file` appears in error messages, and relative
    paths in the scenario are resolved from the directory that contains `file`.
    """
    root = yaml_strict.parse(text, file)
    if isinstance(root, YamlMapping) and "palm" in root.entries:
        SCENARIO_VERSION.read(root.entries["palm"])  # checked first, because other versions may have different keys
    found = root.entries.get("found") if isinstance(root, YamlMapping) else None
    if isinstance(found, YamlMapping) and "format" in found.entries:
        read_format(found.entries["format"])
    root = apply_calibration(root)
    scenario = parse_block(root, Scenario, description="scenario")
    check_references(scenario, root)
    return replace(mark_services(scenario), file=file)


def schema() -> dict[str, Any]:
    """The JSON Schema of scenario files, for editors and other tools."""
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": f"PALM {VERSION}",
        **schema_of(Scenario),
        "$defs": {**shared_schemas(), "route": route_schema()},
    }
