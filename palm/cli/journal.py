"""`palm journal migrate`: create or upgrade the journal's tables.

Every process does this when it first uses the journal. The command is for deployments in which those processes may not
alter tables, and for preparing test databases.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from typing import Any

from palm.cli.options import add_journal_option
from palm.cli.output import print_notice
from palm.cli.subcommands import SUBCOMMANDS
from palm.errors import PalmError
from palm.journal.urls import open_journal

SUMMARY = SUBCOMMANDS["journal"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("journal", help=SUMMARY, description=SUMMARY)
    parser.add_argument("action", choices=["migrate"], help="apply the missing migrations, if any")
    add_journal_option(parser, "journal database")
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Migrate the journal. Returns exit code 0 on success, and 1 if the journal cannot be used."""
    try:
        with closing(open_journal(args.journal)) as journal, journal.transaction(read_only=True):
            print_notice("journal", f"the tables in {journal.url} are up to date")
    except PalmError as error:
        print_notice("journal", error)
        return 1
    return 0
