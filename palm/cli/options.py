"""Options and argument types shared by several subcommands."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable

from palm.core.text.names import is_name
from palm.errors import BadRequest


def add_registry_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("registry")
    group.add_argument(
        "-e",
        "--etcd",
        default="",
        metavar="HOST:PORT[,...]",
        help="etcd endpoints (default: $PALM_ETCD, then 127.0.0.1:2379)",
    )
    group.add_argument("--namespace", type=name, default="palm", help="cluster name (default: %(default)s)")
    group.add_argument("--user", default="", help="etcd user; its password is read from $PALM_ETCD_PASSWORD")
    group.add_argument("--ca", default="", metavar="FILE", help="CA certificate used to verify etcd (PEM)")
    group.add_argument("--cert", default="", metavar="FILE", help="client certificate for etcd (PEM)")
    group.add_argument("--key", default="", metavar="FILE", help="private key for --cert (PEM)")


def add_log_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-d", "--debug", action="store_true", help="log at DEBUG level")
    parser.add_argument(
        "-i", "--info", action="store_true", help="log at INFO level, including connection and lease events"
    )


def add_json_option(parser: argparse.ArgumentParser, default: object = False) -> None:
    parser.add_argument("--json", action="store_true", default=default, help="print the output as JSON")


def add_json_logs_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--json-logs", action="store_true", help="write all output and logs as JSON, one event per line"
    )


def add_journal_option(parser: argparse.ArgumentParser, purpose: str) -> None:
    parser.add_argument(
        "--journal",
        type=journal,
        default=os.environ.get("PALM_JOURNAL", ""),
        metavar="URL",
        help=f"{purpose}, such as sqlite:///shop.db or postgresql://host/shop (default: $PALM_JOURNAL)",
    )


def add_default_journal_option(parser: argparse._ActionsContainer, default: str = "") -> None:
    """Add `--journal` to a command that falls back on the user's own journal."""
    parser.add_argument(
        "--journal",
        default=default,
        metavar="URL",
        help="journal database (default: $PALM_JOURNAL; for named jobs, then a SQLite file in ~/.local/state/palm)",
    )


def add_action_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `palm jobs` and `palm tasks`. They have no defaults, so that they can be given before or after
    an action such as `ls`.
    """
    add_default_journal_option(parser, argparse.SUPPRESS)
    parser.add_argument("--namespace", type=name, default=argparse.SUPPRESS, help="cluster name (default: palm)")
    add_json_option(parser, argparse.SUPPRESS)


def journal(url: str) -> str:
    """Validate a journal's URL. A SQLite path is made absolute, because the user's program may change the working
    directory.
    """
    if not url:
        return ""
    from palm.journal.urls import open_journal

    try:
        opened = open_journal(url)
    except BadRequest as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return opened.url if opened.dialect == "sqlite" else url


def endpoints(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the etcd endpoints from --etcd or $PALM_ETCD, or an empty tuple if neither is set."""
    text = args.etcd or os.environ.get("PALM_ETCD", "")
    return tuple(part.strip() for part in text.split(",") if part.strip())


def password() -> str:
    """Return the etcd password from the environment.

    The password has no command-line option, because other users of the machine can see a process's arguments.
    """
    return os.environ.get("PALM_ETCD_PASSWORD", "")


def name(text: str) -> str:
    if not is_name(text):
        raise argparse.ArgumentTypeError(
            f"{text!r:.200} is not a valid name (1 to 128 ASCII letters, digits, '_' and '-')"
        )
    return text


def seconds(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 < value < 1e9:
        raise argparse.ArgumentTypeError(f"{text!r:.200} is not a number of seconds above 0")
    return value


def whole_number(lowest: int, highest: int, description: str) -> Callable[[str], int]:
    """Return an argument type for a number in a range. `description` follows "is not" in the error."""

    def parse(text: str) -> int:
        if not re.fullmatch("[0-9]{1,20}", text) or not lowest <= int(text) <= highest:
            raise argparse.ArgumentTypeError(f"{text!r:.200} is not {description}")
        return int(text)

    return parse


workers = whole_number(1, 1024, "a number from 1 to 1024")
port = whole_number(0, 65535, "a port (0 to 65535)")
