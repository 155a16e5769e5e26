"""Entry point of the `palm` command: parses the arguments and dispatches to a subcommand."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Collection, Sequence
from importlib import import_module
from io import TextIOWrapper

import palm
from palm.cli.output import print_error, print_notice
from palm.cli.parser import CommandParser
from palm.cli.subcommands import CHECKING_SUBCOMMANDS, SUBCOMMANDS, overview
from palm.errors import PalmError
from palm.net.system.startup import importing_without_gc
from palm.process.parent import end_with_parent


class _CheckingParser(CommandParser):
    usage_exit_code = 3


class _Version(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        print(f"palm {palm.__version__}")
        parser.exit()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code: 0 for success, 1 for failure, 2 for a usage error.

    The subcommands `check`, `reproduce`, `simulate`, `scenario`, `calibrate` and `plan` define their own exit codes.
    """
    _open_streams()
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # escape unencodable characters, as stderr does
    try:
        end_with_parent()
        if argv is None and sys.argv[1:] and sys.argv[1] in SUBCOMMANDS:
            if sys.argv[1] == "check":
                _restart_with_fixed_hashes()
            with importing_without_gc():
                import_module(f"palm.cli.{sys.argv[1]}")
        code = _main(list(sys.argv[1:] if argv is None else argv))
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:  # also covers Ctrl-C during imports
        return 130
    except BrokenPipeError:
        _discard_output()
        return 1
    except OSError as error:  # stdout is on a full disk
        _discard_output()
        print(f"palm: cannot write the output: {error.strerror}", file=sys.stderr)
        return 1


def _restart_with_fixed_hashes() -> None:
    """Make sets iterate in the same order in every run, so that a replay repeats its finding."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        from palm.net.children.fork_server import environment_with_palm
        from palm.process.palm_command import command

        os.execve(sys.executable, command(*sys.argv[1:]), environment_with_palm() | {"PYTHONHASHSEED": "0"})


def _open_streams() -> None:
    """Point any standard stream that was closed at startup to the null device.

    If a stream stayed closed, the next file or socket to be opened would reuse its descriptor, and would receive
    everything that is printed.
    """
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            null_fd = os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor
            os.set_inheritable(null_fd, True)
            setattr(sys, name, open(null_fd, "w" if fd else "r", closefd=False))  # noqa: SIM115  # stays open until exit


def _discard_output() -> None:
    """Discard buffered output, so that Python's flush at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _main(arguments: list[str]) -> int:
    if arguments in (["help"], ["version"]):  # accept `palm help` and `palm version`
        arguments = [f"--{arguments[0]}"]
    # Import only the requested subcommand, so that `palm run` does not pay for the imports of `palm simulate`.
    chosen = [name for name in arguments if name in SUBCOMMANDS][:1]
    # Without a subcommand, this prints help or an error and exits.
    args = make_parser(chosen, lists_all=arguments[:1] != chosen or not chosen).parse_args(arguments)
    [subcommand] = chosen
    try:
        code: int = args.run(args)
        return code
    except PalmError as error:
        print_error(subcommand, error, debug=getattr(args, "debug", False))
    except OSError as error:
        # For `palm simulate`, the exit code 1 that `main` gives an unwritable output would mean a broken check.
        if isinstance(error, BrokenPipeError) or not (error.filename or subcommand == "simulate"):
            raise
        print_notice(subcommand, f"{error.filename}: {error.strerror}" if error.filename else error)
    return 3 if subcommand in CHECKING_SUBCOMMANDS else 1


def make_parser(loaded: Collection[str], *, lists_all: bool = True) -> CommandParser:
    """Return the parser of `palm`. Only the subcommands in `loaded` are imported and get their arguments.

    The others are needed only for help and spelling suggestions, and are left out unless `lists_all` is true.
    """
    parser_class = _CheckingParser if loaded and set(loaded) <= set(CHECKING_SUBCOMMANDS) else CommandParser
    parser = parser_class(
        prog="palm",
        description="Clusters of streaming RPC servers that lose no message.\n"
        "To test under faults, use a model for a server's calls, `@explore` for your own\n"
        "assertion, and a scenario for a cluster. See docs/testing.md.",
        epilog=overview() if lists_all else None,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="show program's version number and exit")
    subparsers = parser.add_subparsers(metavar="COMMAND", required=True, help="see below, and `palm COMMAND --help`")
    for subcommand in SUBCOMMANDS if lists_all else loaded:
        subparser = subparsers.add_parser(subcommand, description=SUBCOMMANDS[subcommand])
        if subcommand in loaded:
            module = import_module(f"palm.cli.{subcommand}")
            module.add_arguments(subparser)
            subparser.set_defaults(run=module.run)
    return parser
