"""The `palm` command: finds the verb and hands over."""

from __future__ import annotations

import argparse
import os
import sys
from importlib import import_module
from io import TextIOWrapper
from typing import Sequence

from palm.cli.parser import CommandParser
from palm.cli.subcommands import SUBCOMMANDS, VERDICTS
from palm.process.parent import end_with_parent


class _Judge(CommandParser):
    misused = 3


class _Version(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from importlib.metadata import version  # which takes as long as a call

        print(f"palm {version('palm-cluster')}")
        parser.exit()


def main(argv: Sequence[str] | None = None) -> int:
    """0: done; 1: it failed, with one line on stderr; 2: a wrong command line; `VERDICTS` have codes of their own."""
    _open_streams()
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # of what the terminal's encoding has not, as on stderr
    try:
        code = _main(list(sys.argv[1:] if argv is None else argv))
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:  # while modules are imported, too
        return 130
    except BrokenPipeError:
        _forget_output()
        return 1
    except OSError as error:  # a full disk behind stdout: what else is opened has its own message
        _forget_output()
        print(f"palm: the output cannot be written: {error.strerror}", file=sys.stderr)
        return 1


def _open_streams() -> None:
    """Open the standard streams that were closed when the process began, to nowhere. Otherwise the next file or socket
    would get their number, and with it everything that is printed."""
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            nowhere = os.open(os.devnull, os.O_RDWR)  # has the lowest number that is free
            os.set_inheritable(nowhere, True)
            setattr(sys, name, open(nowhere, "w" if fd else "r", closefd=False))  # noqa: SIM115  # for life


def _forget_output() -> None:
    """Nobody gets what Python would still flush at its end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _main(arguments: list[str]) -> int:
    end_with_parent()
    if arguments in (["help"], ["version"]):  # as other programs have it
        arguments = [f"--{arguments[0]}"]
    # Only the verb that was asked for is imported: `palm run` should not wait for what `palm simulate` needs.
    wanted = arguments[0] if arguments and arguments[0] in SUBCOMMANDS else None
    make = _Judge if wanted in VERDICTS else CommandParser
    parser = make(prog="palm", description="Clusters of streaming RPC servers that lose no message.")
    subparsers = parser.add_subparsers(metavar="VERB", required=True)
    if wanted is None:
        parser.add_argument("--version", action=_Version, nargs=0, help="show program's version number and exit")
        for verb, about in SUBCOMMANDS.items():
            subparsers.add_parser(verb, help=about)
    else:
        import_module(f"palm.cli.{wanted}").add_parser(subparsers)
    args = parser.parse_args(arguments)  # without a verb this ends the process: it is help, or a mistake
    code: int = args.run(args)
    return code
