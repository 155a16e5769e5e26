"""`palm store`: read, write and watch keys in a server's store, or give up its lost replicas."""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import Any

from palm.cli.cluster import add_client_options, add_wait_option, as_json, open_client
from palm.cli.options import name, seconds
from palm.cli.output import escape_for_terminal, print_notice, write_payload
from palm.cli.parser import CommandParser
from palm.messaging.store.handles import Change, Store, StoreSession, give_up_replicas

_ARGUMENTS: dict[str, tuple[str, dict[str, Any]]] = {
    # A key is stored as `at`, because --key already uses the name `key`.
    "key": ("at", {"metavar": "KEY", "help": "key in the store"}),
    "key?": ("at", {"metavar": "KEY", "nargs": "?", "help": "key to write (default: a generated key)"}),
    "prefix?": ("prefix", {"nargs": "?", "default": "", "help": "key prefix (default: all keys)"}),
    "value": ("value", {"help": "value to write; '-' reads it from stdin"}),
    "expected": ("expected", {"help": "value that the key must have now"}),
    "amount?": ("amount", {"nargs": "?", "type": int, "default": 1, "help": "integer to add (default: 1)"}),
    "ttl": ("--ttl", {"type": seconds, "metavar": "S", "help": "delete the key after this many seconds"}),
}


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("server", type=name, help="name of the server that owns the store")
    subcommands = parser.add_subparsers(dest="operation", metavar="OPERATION", required=True)
    for operation, summary, arguments in (
        ("get", "print a value; exit code 1 if the key does not exist", ("key",)),
        ("put", "store a value under a key", ("key", "value", "ttl")),
        ("put-if-absent", "store a value under a new key; exit code 1 if the key exists", ("key", "value", "ttl")),
        (
            "compare-and-set",
            "replace a key's value if it is the expected one; exit code 1 if it is not",
            ("key", "expected", "value", "ttl"),
        ),
        ("increment", "add to a counter and print its new value", ("key", "amount?", "ttl")),
        ("set", "store a value and print its key, which is generated if omitted", ("value", "key?", "ttl")),
        ("append", "append to the value of a key and print the new length", ("value", "key")),
        ("delete", "delete a key; exit code 1 if it did not exist", ("key",)),
        ("list", "print the keys", ("prefix?",)),
        ("watch", "print changes as they happen, until Ctrl-C", ("prefix?",)),
        ("drop", "delete all keys of a session and print their number", ()),
        ("give-up", "stop waiting for destroyed replicas, and lose the writes that only they had", ()),
    ):
        subparser = subcommands.add_parser(operation, help=summary, description=summary)
        subparser.accepts_free_text = True
        for argument in arguments:
            flag, options = _ARGUMENTS[argument]
            subparser.add_argument(flag, **options)
        if operation != "give-up":
            subparser.add_argument(
                "--session",
                type=name,
                default=None,
                required=operation == "drop",
                help="use only keys under the prefix SESSION/",
            )
        if "ttl" in arguments or operation in ("append", "delete"):
            subparser.add_argument(
                "--session-ttl",
                type=seconds,
                metavar="S",
                help="drop the whole session this many seconds after the write",
            )
        subparser.add_argument(
            "--timeout",
            type=seconds,
            default=30.0,
            metavar="S",
            help="seconds to wait for the store (default: %(default)g)",
        )
        if operation == "watch":
            subparser.add_argument("--count", type=int, default=0, metavar="N", help="exit after N changes")
        add_wait_option(subparser)
        add_client_options(subparser)
    parser.set_defaults(session=None, session_ttl=None)


def run(args: argparse.Namespace) -> int:
    """Perform the store operation, and return exit code 0 on success.

    The exit code is 1 if the key does not exist, a conditional write was not applied, or an error occurred.
    """
    if args.session_ttl and not args.session:
        print_notice("store", "--session-ttl needs --session; to expire a single key, use --ttl")
        return 2
    with open_client(args, timeout=args.timeout, wait=min(args.wait, args.timeout)) as client:
        store = client.store(args.server)
        return _run_operation(store.session(args.session, ttl=args.session_ttl) if args.session else store, args)


def _run_operation(store: Store, args: argparse.Namespace) -> int:
    match args.operation:
        case "get":
            value = store.get(args.at)
            if value is None:
                return _report_missing(args)
            if args.json:
                print(json.dumps(as_json(value)))
            else:
                write_payload(value)
        case "put" | "set":
            key = store.set(_value(args.value), args.at, ttl=args.ttl)
            if args.operation == "set" or args.json:
                _print_value(args, key=key)
        case "put-if-absent":
            is_written = store.put_if_absent(args.at, _value(args.value), ttl=args.ttl)
            return _report_condition(args, is_written, "already exists")
        case "compare-and-set":
            is_written = store.compare_and_set(args.at, os.fsencode(args.expected), _value(args.value), ttl=args.ttl)
            return _report_condition(args, is_written, "is missing or has another value")
        case "increment":
            _print_value(args, value=store.increment(args.at, args.amount, ttl=args.ttl))
        case "append":
            _print_value(args, size=store.append(_value(args.value), args.at))
        case "delete":
            return 0 if store.delete(args.at) else _report_missing(args)
        case "list":
            keys = store.list(args.prefix)
            print(
                json.dumps(keys) if args.json else "".join(f"{escape_for_terminal(key)}\n" for key in keys),
                end="\n" * args.json,
            )
        case "drop":
            assert isinstance(store, StoreSession), "the session is required"
            _print_value(args, dropped=store.drop())
        case "give-up":
            give_up_replicas(store)
            print_notice("store", f"the store of {args.server} is available again, without the lost replicas")
        case "watch":
            for count, change in enumerate(store.watch(args.prefix), start=1):
                _show(change, args.json)
                if count == args.count:
                    break
    return 0


def _value(text: str) -> bytes:
    return sys.stdin.buffer.read() if text == "-" else os.fsencode(text)


def _print_value(args: argparse.Namespace, **fields: object) -> None:
    [value] = fields.values()
    print(json.dumps(fields) if args.json else escape_for_terminal(value))


def _report_missing(args: argparse.Namespace) -> int:
    print_notice("store", f"the store of {args.server} has no key {args.at!r:.200}")
    return 1


def _report_condition(args: argparse.Namespace, is_written: bool, reason: str) -> int:
    if args.json:
        _print_value(args, written=is_written)
    if not is_written:
        print_notice("store", f"nothing was written: the key {args.at!r:.200} {reason}")
    return 0 if is_written else 1


def _show(change: Change, json_output: bool) -> None:
    if json_output:
        fields = {"kind": change.kind, "key": change.key, "version": list(change.version), **as_json(change.value)}
        print(json.dumps(fields), flush=True)
    else:
        value = as_json(change.value).get("text", repr(change.value))
        print(escape_for_terminal(f"{change.kind} {change.key} {value}"), flush=True)
