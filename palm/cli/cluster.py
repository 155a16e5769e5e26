"""Code shared by the subcommands that act as clients: options, route parsing and client setup."""

from __future__ import annotations

import argparse
import re
from typing import TYPE_CHECKING

from palm.cli.options import add_json_option, add_log_options, add_registry_options, endpoints, password, seconds
from palm.core.route import Route, parse_route
from palm.errors import PalmError
from palm.messaging.json_results import as_json as as_json

if TYPE_CHECKING:
    from palm.client.client import Client

DEFAULT_WAIT_S = 5.0
"""The default for `--wait`. The wait is short so that a mistyped server name is reported quickly."""


def add_client_options(parser: argparse.ArgumentParser) -> None:
    add_json_option(parser)
    add_registry_options(parser)
    add_log_options(parser)


def add_header_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--header",
        dest="headers",
        type=header,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="header to send with each message; 'NAME: VALUE' works too; may be repeated",
    )


def header(text: str) -> tuple[str, str]:
    """Parse `NAME=VALUE`, or `NAME: VALUE` as in curl."""
    match = re.fullmatch(r"([^=:\s]+)(?:=|:\s*)(.*)", text, re.DOTALL)
    if match is None:  # the text is not repeated, because it may be a token
        raise argparse.ArgumentTypeError("expected a name and a value, as in user=ann")
    return match[1], match[2]


def add_wait_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wait",
        type=seconds,
        default=DEFAULT_WAIT_S,
        metavar="S",
        help="seconds to wait for servers to register (default: %(default)g)",
    )


def route(text: str) -> Route:
    """Parse a route argument such as `my_server.f` or `first.f,second.g`."""
    try:
        return parse_route([part.strip() for part in text.split(",")])
    except PalmError as error:
        raise argparse.ArgumentTypeError(f"{error}; the route comes first, then the message") from error


def open_client(args: argparse.Namespace, *, timeout: float | None = None, wait: float | None = None) -> Client:
    """Create a client from the parsed options. The client connects on first use. Raises BadRequest for invalid
    options.
    """
    from palm.cli.logs import set_up_logging
    from palm.client.client import Client  # imported late to keep `--help` and usage errors fast

    set_up_logging(args)
    return Client(
        endpoints(args) or None,
        namespace=args.namespace,
        timeout=timeout,
        ready_timeout=wait,
        user=args.user,
        password=password(),
        ca=args.ca,
        cert=args.cert,
        key=args.key,
        dead_letters=getattr(args, "dlq", "") or None,
        journal=getattr(args, "journal", "") or None,
        record=getattr(args, "record", "") or None,
    )


def stages(route: Route) -> list[str]:
    return [str(stage) for stage in route]
