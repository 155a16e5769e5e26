"""`palm registry`: serves etcd's API from memory, for development. Nothing is saved when it exits."""

from __future__ import annotations

import argparse
import asyncio
import signal
from contextlib import suppress
from logging import ERROR

from palm.cli.options import add_json_logs_option, port
from palm.cli.parser import CommandParser
from palm.core.peers.address import is_loopback
from palm.process.terminal import announce, flush_output, print_in_background, print_json, say


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on (default: %(default)s)")
    parser.add_argument(
        "--port", type=port, default=2379, help="port to listen on; 0 picks a free one (default: %(default)s)"
    )
    add_json_logs_option(parser)


def run(args: argparse.Namespace) -> int:
    """Serve until SIGINT or SIGTERM. Returns exit code 0, or 1 if the listening address cannot be used."""
    if args.json_logs:
        print_json()
    print_in_background()
    try:
        asyncio.run(_serve(args.host, args.port))
    except OSError as error:
        say(f"palm registry: {error.strerror}", ERROR)
        return 1
    finally:
        flush_output()
    return 0


async def _serve(host: str, port: int) -> None:
    # Imported late, because loading grpc would slow down every other subcommand.
    from palm.dev_registry.registry import serve

    serving = asyncio.ensure_future(serve(host, port, lambda bound: _announce_ready(host, bound)))
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, serving.cancel)
    with suppress(asyncio.CancelledError):
        await serving


def _announce_ready(host: str, port: int) -> None:
    address = f"[{host}]" if ":" in host else host
    announce(f"palm registry is ready on {address}:{port} (in memory only; press Ctrl-C to stop it)")
    if not is_loopback(host):
        say("palm: the registry has no authentication: anybody who can reach that port can join its clusters")
