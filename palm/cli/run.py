"""`palm run`: serve a class from a file or a module, in one process or several."""

from __future__ import annotations

import argparse
import os
import sys
from logging import ERROR
from typing import Any

from palm.cli.loading import program_of, run_program
from palm.cli.logs import set_up_logging
from palm.cli.options import (
    add_json_logs_option,
    add_log_options,
    add_registry_options,
    endpoints,
    name,
    password,
    port,
    seconds,
    workers,
)
from palm.cli.run_server_arguments import Announced, left_out
from palm.cli.subcommands import SUBCOMMANDS
from palm.core.kinds import kind_of, processes
from palm.core.text.printable import one_line
from palm.errors import BadRequest, PalmError
from palm.observe.machine import shared_by
from palm.process.dev_registry import DevRegistry
from palm.process.process import ServerOptions, serve_process
from palm.process.program import Program
from palm.process.supervisor import supervise, supervise_servers
from palm.process.terminal import identify, print_json, say

ABOUT = SUBCOMMANDS["run"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("run", help=ABOUT, description=ABOUT)
    parser.add_argument(
        "server",
        nargs="+",
        help="file.py, file.py:Class or module:Class; in another language file.jar, file.js or 'exec: COMMAND'. "
        "Several have a process each",
    )
    parser.add_argument(
        "--name", type=name, default=None, help="server name (default: what the file says, or the class's)"
    )
    parser.add_argument(
        "--functions", default="", metavar="F[,F...]", help="functions that may be called (default: all public)"
    )
    _add_serving_options(parser)
    parser.set_defaults(run=run)


def make_script_parser(server_name: str) -> argparse.ArgumentParser:
    """For `python server.py run ...`."""
    parser = argparse.ArgumentParser(description=f"server {server_name!r} of a PALM cluster")
    parser.add_argument("verb", choices=["run"], help=ABOUT)
    _add_serving_options(parser)
    return parser


def _add_serving_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-p", "--ip", default="", help="address to listen on (default: the one that faces the registry)"
    )
    parser.add_argument(
        "--port", type=port, default=0, metavar="N", help="port to listen on (default: one that is free)"
    )
    parser.add_argument(
        "--advertise",
        default="",
        metavar="HOST[:PORT]",
        help="address that others dial, where it is another one: of a container, or behind NAT",
    )
    parser.add_argument(
        "-b",
        "--db",
        default="",
        metavar="DIR",
        help="directory for its copy of the store, which outlasts it then, and for data of its own (self.db)",
    )
    parser.add_argument("--workers", type=workers, default=1, metavar="N", help="processes, under one supervisor")
    parser.add_argument(
        "--drain", type=seconds, default=30.0, metavar="S", help="how long to drain (default: %(default)g s)"
    )
    parser.add_argument(
        "--record", default="", metavar="FILE", help="append what it does to this file, for `palm calibrate`"
    )
    add_registry_options(parser)
    add_log_options(parser)
    add_json_logs_option(parser)


def run(args: argparse.Namespace) -> int:
    if args.json_logs:
        print_json()  # why a file cannot be served is logged, too
    if len(args.server) > 1:
        return _run_several(args)
    [target] = args.server
    functions = tuple(part.strip() for part in args.functions.split(",") if part.strip())
    dev_registry = DevRegistry(endpoints(args))

    def serve(said: Announced) -> int:
        announced = Announced(said.server, args.name or said.name, functions or said.functions)
        return run_announced(announced, args, program, dev_registry)

    # What `python server.py` would see: the same words without the file.
    words = sys.argv[1:]
    if target in words:
        words.remove(target)
    try:
        program = program_of(target, tuple(words))
        with dev_registry:  # before the program runs, which may take long
            return run_program(program, serve)
    except PalmError as error:
        return _refuse(error)


def _run_several(args: argparse.Namespace) -> int:
    set_up_logging(args)
    try:
        for option in ("name", "functions", "port", "advertise"):
            if getattr(args, option):
                raise BadRequest(f"--{option} is for one server, not for {len(args.server)}: leave it out, or run one")
        with DevRegistry(endpoints(args)) as dev_registry:
            return supervise_servers(args.server, endpoints(args), dev_registry)
    except PalmError as error:
        return _refuse(error)


def run_announced(announced: Announced, args: argparse.Namespace, program: Program, dev_registry: DevRegistry) -> int:
    set_up_logging(args)
    if args.json_logs:
        print_json()
        identify(announced.name)
    for line in left_out(program, announced.server):
        say(f"palm: {line}")
    try:
        options = ServerOptions(
            name=announced.name,
            program=program,
            functions=announced.functions,
            etcd=endpoints(args),
            namespace=args.namespace,
            ip=args.ip,
            port=args.port,
            advertise=args.advertise,
            db=args.db,
            user=args.user,
            password=password(),
            ca=args.ca,
            cert=args.cert,
            key=args.key,
            drain_s=args.drain,
            record=args.record,
        )
        if args.workers > 1 and args.port:
            raise BadRequest("--port is for one process, and --workers asks for several: leave one of them out")
        with dev_registry:
            if args.workers == 1:
                return serve_process(announced.server, options, dev_registry)
            for there in program.begun:
                there.end()  # each worker has its own
            os.environ.update(shared_by(args.workers) | os.environ)
            count = processes(args.workers, parallel=kind_of(announced.server).parallel)
            return supervise(count, options, dev_registry)
    except PalmError as error:
        return _refuse(error)


def _refuse(error: PalmError) -> int:
    say(f"palm run: {one_line(error)}", ERROR)
    return 2
