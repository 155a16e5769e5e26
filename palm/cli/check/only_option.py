"""`palm check --only FUNCTION`. Without a function, `--only` still abbreviates `--only-required`, as it always has."""

from __future__ import annotations

import argparse
from typing import Any


def add_only_option(parser: argparse.ArgumentParser, target: argparse.Action) -> None:
    """Add the option to a parser whose positional argument is `target`."""

    class AddFunction(argparse.Action):
        def __call__(self, parser: object, args: argparse.Namespace, value: Any, option: str | None = None) -> None:
            if value is None:
                args.only_required = True
            else:
                args.only = [*args.only, value]
                target.required = False  # see `recover_target`

    purpose = "function to check, instead of all (repeatable)"
    parser.add_argument("--only", nargs="?", action=AddFunction, default=[], metavar="FUNCTION", help=purpose)
    parser.add_argument("--o", "--on", "--onl", dest="only_required", action="store_true", help=argparse.SUPPRESS)


def recover_target(args: argparse.Namespace) -> None:
    """Correct the arguments of `palm check --only server.py`, in which the option has taken the server's name."""
    if args.target is None:
        args.target = args.only.pop(0)
        args.only_required = True
