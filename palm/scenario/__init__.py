"""Parses and validates scenario files: YAML files that describe a cluster, its load, the faults to inject and the
checks that must pass.

Every mistake in a file is reported with its file name and line number, so the code that runs a scenario can trust the
parsed values.
"""

from palm.scenario.scenario import VERSION as VERSION
from palm.scenario.scenario import Scenario as Scenario
from palm.scenario.scenario import load as load
from palm.scenario.scenario import parse as parse
from palm.scenario.scenario import schema as schema
