"""Parses and validates scenario files. Errors name the file and line, so later code can trust the parsed values."""

from palm.scenario.scenario import VERSION as VERSION
from palm.scenario.scenario import Scenario as Scenario
from palm.scenario.scenario import load as load
from palm.scenario.scenario import parse as parse
from palm.scenario.scenario import schema as schema
