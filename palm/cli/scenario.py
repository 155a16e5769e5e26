"""`palm scenario`: validate scenario files without running them, or print their JSON Schema."""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.output import print_notice, print_text
from palm.cli.subcommands import SUBCOMMANDS
from palm.errors import ScenarioError

SUMMARY = SUBCOMMANDS["scenario"]
EXIT_INVALID_INPUT = 3


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("scenario", help=SUMMARY, description=SUMMARY)
    subcommands = parser.add_subparsers(metavar="ACTION", required=True)
    check = subcommands.add_parser("check", help="validate scenario files and report the first error in each")
    check.add_argument("file", nargs="+", help="scenario file (YAML)")
    check.set_defaults(run=run_check)
    schema = subcommands.add_parser("schema", help="print the JSON Schema of scenario files, for editors")
    schema.set_defaults(run=run_schema)


def run_check(args: argparse.Namespace) -> int:
    """Validate the scenario files. Returns exit code 0 if all are valid, and 3 otherwise."""
    from palm.scenario import load

    code = 0
    for file in args.file:
        try:
            scenario = load(file)
        except ScenarioError as error:
            print_notice("scenario", error)
            code = EXIT_INVALID_INPUT
        else:
            jobs, steps = len(scenario.load), len(scenario.script)
            print_text(f"{file}: {scenario.name}, {jobs} job{'s' * (jobs != 1)}, {steps} step{'s' * (steps != 1)}")
    return code


def run_schema(args: argparse.Namespace) -> int:
    from palm.scenario import schema

    print(json.dumps(schema(), indent=2))
    return 0
