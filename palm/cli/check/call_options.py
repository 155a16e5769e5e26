"""The options of `palm check` that describe calls and their headers, in both directions: parsing and printing."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote, unquote

from palm.cli.cluster import add_header_option, header
from palm.errors import BadRequest
from palm.testing.server_check.calls import Call
from palm.testing.server_check.headers import results_needed_by
from palm.wire.metadata import encode_metadata

_OWN_HEADER = "--using-header"


def add_call_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    for option, purpose in (
        ("--call", "example call, used instead of generated arguments"),
        ("--before", "call that creates state at the start of every run"),
    ):
        add(option, nargs=2, action=_AddCall, default=[], metavar=("FUNCTION", "JSON"), help=f"{purpose} (repeatable)")
    add_header_option(parser)
    purpose = "header for only the preceding --call or --before (repeatable)"
    add(_OWN_HEADER, type=_own_header, action=_AddOwnHeader, dest="last_calls", metavar="NAME=VALUE", help=purpose)


def parse_calls(args: argparse.Namespace) -> tuple[tuple[Call, ...], tuple[Call, ...]]:
    """Return the calls of `--before` and of `--call`. Raises BadRequest for a wrong payload or header."""
    for own_headers in [(), *(call.headers for call in (*args.before, *args.call))]:
        headers = dict([*args.headers, *own_headers])
        encode_metadata(headers)  # checks the limits
        for name, value in headers.items():
            if (needed := results_needed_by(value)) > len(args.before):
                raise BadRequest(f"the header {name} needs result {needed - 1}: add the --before call that returns it")
    return tuple(map(_normalized, args.before)), tuple(map(_normalized, args.call))


def call_arguments(option: str, calls: Iterable[Call]) -> list[str]:
    arguments = []
    for call in calls:
        arguments += [option, call.function, call.text]
        for name, value in call.headers:
            arguments += [_OWN_HEADER, f"{quote(name)}={value}"]
    return arguments


def _own_header(text: str) -> tuple[str, str]:
    """Parse a header whose name is percent-encoded, because a saved name such as `app:user` has a separator in it."""
    name, value = header(text)
    return unquote(name), value


def _normalized(call: Call) -> Call:
    try:
        return call.with_payload(json.loads(call.text))
    except ValueError as error:
        raise BadRequest(f"the payload of {call.function} is not JSON ({error}): write text as '\"text\"'") from error


class _AddCall(argparse.Action):
    def __call__(self, parser: object, args: argparse.Namespace, values: Any, option: str | None = None) -> None:
        args.last_calls = [*getattr(args, self.dest), Call(*values)]
        setattr(args, self.dest, args.last_calls)


class _AddOwnHeader(argparse.Action):
    def __call__(self, parser: object, args: argparse.Namespace, values: Any, option: str | None = None) -> None:
        if not args.last_calls:
            raise argparse.ArgumentError(self, "must follow a --call or --before; use --header for all calls")
        call = args.last_calls.pop()
        args.last_calls.append(call._replace(headers=(*call.headers, values)))
