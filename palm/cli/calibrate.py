"""`palm calibrate`: fit the simulator's timings to a recording of a real run, and report the quality of the fit."""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path

from palm.cli.output import print_text
from palm.cli.output_files import atomic_text_file
from palm.cli.parser import CommandParser


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "recording",
        nargs="+",
        help="file written by `palm run --record FILE` or `palm simulate --world real --trace FILE`",
    )
    parser.add_argument("--out", default="", metavar="FILE", help="output file, for a scenario's `calibration:` key")


def run(args: argparse.Namespace) -> int:
    """Write the calibration to stdout. With `--out`, write it to a file instead, and print a report on the fit.

    Returns exit code 0 on success, and 3 if an input file is not a recording or has too little data.
    """
    from palm.lab.calibrate import as_yaml, calibrate, report
    from palm.wire.recording import read

    with ExitStack() as stack:
        calibration = calibrate(read({name: stack.enter_context(open(name, "rb")) for name in args.recording}))
    if not args.out:
        sys.stdout.write(as_yaml(calibration))
        return 0
    with atomic_text_file(args.out, args.recording) as out:
        out.write(as_yaml(calibration))
    print_text("\n".join(report(calibration)))
    print_text(f"written to {args.out}; a scenario in the same directory can use `calibration: {Path(args.out).name}`")
    return 0
