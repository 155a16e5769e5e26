"""`palm store`: read, write and watch keys in a server's store."""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import Any

from palm.cli.cluster import add_client_options, add_wait_option, as_json, open_client, say, say_error
from palm.cli.options import name, seconds
from palm.cli.output import put, shown
from palm.cli.subcommands import SUBCOMMANDS
from palm.client.store import Change, Store, StoreSession
from palm.errors import PalmError

ABOUT = SUBCOMMANDS["store"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("store", help=ABOUT, description=ABOUT)
    parser.add_argument("server", type=name, help="name of the server that owns the store")
    subcommands = parser.add_subparsers(dest="verb", metavar="OPERATION", required=True)
    for verb, about, arguments in (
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
    ):
        one = subcommands.add_parser(verb, help=about, description=about)
        one.takes_words = True
        for argument in arguments:
            if argument == "value":
                one.add_argument("value", help="value to write; '-' reads it from stdin")
            elif argument == "expected":
                one.add_argument("expected", help="value that the key must have now")
            elif argument == "amount?":
                one.add_argument("amount", nargs="?", type=int, default=1, help="integer to add (default: 1)")
            elif argument == "ttl":
                one.add_argument("--ttl", type=seconds, metavar="S", help="delete the key after this many seconds")
            elif argument == "key?":
                one.add_argument(
                    "at", metavar="KEY", nargs="?", default=None, help="key to write (default: a generated key)"
                )
            elif argument == "prefix?":
                one.add_argument("prefix", nargs="?", default="", help="key prefix (default: all keys)")
            else:
                one.add_argument("at", metavar="KEY")  # the name `key` is taken by the --key option
        one.add_argument(
            "--session",
            type=name,
            default=None,
            required=verb == "drop",
            help="use only keys under the prefix SESSION/",
        )
        if "ttl" in arguments or verb in ("append", "delete"):
            one.add_argument(
                "--session-ttl",
                type=seconds,
                metavar="S",
                help="drop the whole session this many seconds after the write",
            )
        one.add_argument(
            "--timeout",
            type=seconds,
            default=30.0,
            metavar="S",
            help="seconds to wait for the store (default: %(default)g)",
        )
        if verb == "watch":
            one.add_argument("--count", type=int, default=0, metavar="N", help="exit after N changes")
        add_wait_option(one)
        add_client_options(one)
    parser.set_defaults(run=run, session_ttl=None)


def run(args: argparse.Namespace) -> int:
    """Perform the store operation, and return exit code 0 on success.

    The exit code is 1 if the key does not exist, a conditional write was not applied, or an error occurred.
    """
    if args.session_ttl and not args.session:
        say("store", "--session-ttl needs --session; to expire a single key, use --ttl")
        return 2
    try:
        with open_client(args, timeout=args.timeout, wait=min(args.wait, args.timeout)) as client:
            store = client.store(args.server)
            return _perform(store.session(args.session, ttl=args.session_ttl) if args.session else store, args)
    except PalmError as error:
        say_error("store", error, debug=args.debug)
        return 1


def _perform(store: Store, args: argparse.Namespace) -> int:
    match args.verb:
        case "get":
            value = store.get(args.at)
            if value is None:
                return _missing(args)
            _put(value, args.json)
        case "put" | "set":
            key = store.set(_value(args.value), args.at, ttl=args.ttl)
            if args.verb == "set" or args.json:
                _say(args, key=key)
        case "put-if-absent":
            is_written = store.put_if_absent(args.at, _value(args.value), ttl=args.ttl)
            return _report_condition(args, is_written, "already exists")
        case "compare-and-set":
            is_written = store.compare_and_set(args.at, os.fsencode(args.expected), _value(args.value), ttl=args.ttl)
            return _report_condition(args, is_written, "is missing or has another value")
        case "increment":
            _say(args, value=store.increment(args.at, args.amount, ttl=args.ttl))
        case "append":
            _say(args, size=store.append(_value(args.value), args.at))
        case "delete":
            return 0 if store.delete(args.at) else _missing(args)
        case "list":
            keys = store.list(args.prefix)
            print(json.dumps(keys) if args.json else "".join(f"{shown(key)}\n" for key in keys), end="\n" * args.json)
        case "drop":
            assert isinstance(store, StoreSession), "the session is required"
            _say(args, dropped=store.drop())
        case "watch":
            for count, change in enumerate(store.watch(args.prefix), start=1):
                _show(change, args.json)
                if count == args.count:
                    break
    return 0


def _value(text: str) -> bytes:
    return sys.stdin.buffer.read() if text == "-" else os.fsencode(text)


def _put(value: bytes, json_wanted: bool) -> None:
    if json_wanted:
        print(json.dumps(as_json(value)))
        return
    put(value)


def _say(args: argparse.Namespace, **said: object) -> None:
    [value] = said.values()
    print(json.dumps(said) if args.json else shown(value))


def _missing(args: argparse.Namespace) -> int:
    say("store", f"the store of {args.server} has no key {args.at!r:.200}")
    return 1


def _report_condition(args: argparse.Namespace, is_written: bool, reason: str) -> int:
    if args.json:
        _say(args, written=is_written)
    if not is_written:
        say("store", f"nothing was written: the key {args.at!r:.200} {reason}")
    return 0 if is_written else 1


def _show(change: Change, json_wanted: bool) -> None:
    if json_wanted:
        said = {"kind": change.kind, "key": change.key, "version": list(change.version), **as_json(change.value)}
        print(json.dumps(said), flush=True)
    else:
        value = as_json(change.value).get("text", repr(change.value))
        print(shown(f"{change.kind} {change.key} {value}"), flush=True)
