"""`palm call`: send one message and print its result."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time

from palm.cli.cluster import add_client_options, add_header_option, add_wait_option, as_json, open_client, route, stages
from palm.cli.options import seconds
from palm.cli.output import write_payload
from palm.cli.parser import CommandParser


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("route", type=route, help="function to call (my_server.f) or a pipeline (first.f,second.g)")
    parser.add_argument("text", help="message to send; '-' reads it from stdin")
    parser.accepts_free_text = True
    parser.extra_argument_hint = "; put quotes around a message that contains spaces"
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=60.0,
        metavar="S",
        help="seconds to wait for the result (default: %(default)g)",
    )
    parser.add_argument("--affinity", metavar="KEY", help="prefer the instance that other calls with this key use")
    add_header_option(parser)
    add_wait_option(parser)
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Call the function and write its result to stdout as raw bytes, followed by a newline on a terminal.

    Returns exit code 0 on success, and 1 after printing an error.
    """
    payload = sys.stdin.buffer.read() if args.text == "-" else os.fsencode(args.text)
    with open_client(args, timeout=args.timeout, wait=min(args.wait, args.timeout)) as client:
        started_at = time.monotonic()
        result = client.call(stages(args.route), payload, headers=dict(args.headers), affinity=args.affinity) or b""
        elapsed_s = time.monotonic() - started_at
    if args.json:
        print(json.dumps({"route": stages(args.route), "result": as_json(result), "seconds": round(elapsed_s, 6)}))
    else:
        write_payload(result)
    return 0
