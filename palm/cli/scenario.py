"""`palm scenario`: validate scenario files without running them, or print their JSON Schema."""

from __future__ import annotations

import argparse
import json

from palm.cli.output import print_notice, print_text
from palm.cli.parser import CommandParser
from palm.errors import ScenarioError

EXIT_INVALID_INPUT = 3


def add_arguments(parser: CommandParser) -> None:
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    check = actions.add_parser("check", help="validate scenario files and report the first error in each")
    check.add_argument("file", nargs="+", help="scenario file (YAML)")
    actions.add_parser("schema", help="print the JSON Schema of scenario files, for editors")


def run(args: argparse.Namespace) -> int:
    """Print the schema, or validate the files. Returns exit code 3 if one of them is invalid, and 0 otherwise."""
    from palm.scenario import load, schema

    if args.action == "schema":
        print(json.dumps(schema(), indent=2))
        return 0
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
