"""`palm calibrate`: fit the simulator's timings to a recording of a real run, and report the quality of the fit."""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from palm.cli.output import say, tell
from palm.cli.output_files import whole_file
from palm.cli.subcommands import SUBCOMMANDS
from palm.errors import PalmError

ABOUT = SUBCOMMANDS["calibrate"]
BAD_FILE = 3


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("calibrate", help=ABOUT, description=ABOUT)
    parser.add_argument(
        "recording",
        nargs="+",
        help="file written by `palm run --record FILE` or `palm simulate --world real --trace FILE`",
    )
    parser.add_argument("--out", default="", metavar="FILE", help="output file, for a scenario's `calibration:` key")
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Write the calibration to stdout. With `--out`, write it to a file instead, and print a report on the fit.

    Returns exit code 0 on success, and 3 if an input file is not a recording or has too little data.
    """
    from palm.lab.calibrate import as_yaml, calibrate, report
    from palm.observe.record import read

    try:
        with ExitStack() as opened:
            found = calibrate(read({name: opened.enter_context(open(name, "rb")) for name in args.recording}))
        if not args.out:
            sys.stdout.write(as_yaml(found))
            return 0
        with whole_file(args.out, args.recording) as out:
            out.write(as_yaml(found))
    except PalmError as error:
        say("calibrate", error)
        return BAD_FILE
    except OSError as error:
        say("calibrate", f"{error.filename}: {error.strerror}")
        return BAD_FILE
    tell("\n".join(report(found)))
    tell(f"written to {args.out}; a scenario in the same directory can use `calibration: {Path(args.out).name}`")
    return 0
