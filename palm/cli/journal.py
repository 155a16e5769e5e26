"""`palm journal migrate`: create or upgrade the journal's tables, and convert the tasks of old releases.

Every process does this when it first uses the journal. The command is for deployments in which those processes may not
alter tables, and for preparing test databases.
"""

from __future__ import annotations

import argparse
from contextlib import closing

from palm.cli.options import add_journal_option
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.journal.old_tasks import upgrade_tasks
from palm.journal.urls import open_journal


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("action", choices=["migrate"], help="apply the missing migrations, if any")
    add_journal_option(parser, "journal database")


def run(args: argparse.Namespace) -> int:
    """Migrate the journal. Returns exit code 0 on success, and 1 if the journal cannot be used."""
    with closing(open_journal(args.journal)) as journal:
        upgrade_tasks(journal.transaction, journal.dialect)  # opening the journal names only a few
        print_notice("journal", f"the tables in {journal.url} are up to date")
    return 0
