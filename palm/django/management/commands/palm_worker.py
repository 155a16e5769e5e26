"""`manage.py palm_worker`: run the project's tasks. It is `palm run` for one server for each queue."""

from __future__ import annotations

import argparse
import io
import os
import signal
import sys
import time
from contextlib import contextmanager
from typing import Any, Iterator

import psutil
from django.conf import settings
from django.core import checks
from django.core.management.base import BaseCommand, CommandError, SystemCheckError

from palm.cli.logs import set_up_logging
from palm.cli.options import endpoints, workers
from palm.cli.run import add_serving_options, serve_or_supervise, supervise_servers
from palm.cli.run_server_arguments import ServerSpec
from palm.django import isolation
from palm.django.backend import FUNCTION, Backend, palm_backends
from palm.django.connections import journal_url
from palm.django.worker import choose_queues, prepare_connections, worker_class
from palm.process.channel import supervisor_channel
from palm.process.children import own_signal_listeners
from palm.process.crash_tracebacks import enable_crash_tracebacks
from palm.process.dev_registry import DevRegistry, start_private_registry
from palm.process.launch import own_launch
from palm.process.parent import end_with_parent
from palm.process.program import Program, running_program
from palm.process.stopping import exit_on_sigterm_as_init
from palm.process.terminal import identify, print_json
from palm.runtime.user_code.loading.script import current_interceptor


class Command(BaseCommand):  # type: ignore[misc]  # Django ships no types
    help = "Runs the tasks of a PALM task backend. Ctrl-C or SIGTERM lets the running tasks finish."

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> Any:
        return super().create_parser(prog_name, subcommand, **options | {"allow_abbrev": False})

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--backend",
            metavar="ALIAS",
            help="entry in TASKS (default: the first that uses PALM, and those with its queues in its journal)",
        )
        parser.add_argument("--queue-name", metavar="NAME[,...]", help="queues to run (default: all in QUEUES)")
        parser.add_argument("--concurrency", type=workers, metavar="N", help="tasks at once per queue (default: 1)")
        add_serving_options(parser)
        parser.set_defaults(journal="", namespace=None)

    def check(self, *arguments: Any, **options: Any) -> None:
        """Run the checks that do not import the project's views, and so its tasks. A child process runs all of them."""
        if current_interceptor() is not None:
            return
        with _checks_without_tasks():
            super().check(tags=sorted(checks.registry.registry.tags_available() - {checks.Tags.urls}))
            errors = [str(error) for backend in palm_backends().values() for error in backend.check()]
        if errors:
            raise SystemCheckError("\n".join(errors))

    def _check_all(self) -> None:
        with _checks_without_tasks():
            super().check()

    def handle(self, **options: Any) -> None:
        enable_crash_tracebacks()
        end_with_parent()
        exit_on_sigterm_as_init()
        supervisor_channel()  # keep child processes from inheriting the supervisor's environment variable
        args, launch = argparse.Namespace(**options), own_launch(os.getcwd())
        if args.journal or args.namespace:
            raise CommandError(
                "the worker must agree with the web processes: set JOURNAL or NAMESPACE in TASKS instead"
            )
        queues = choose_queues(args.backend, args.queue_name)
        backend, queue = queues[0]
        separate_url = isolation.stand_in(backend.journal_url, backend.database) or backend.journal_url
        args.journal, args.namespace = separate_url or journal_url(backend.database), backend.namespace
        prepare_connections()
        check = self._check_all if not args.skip_checks else lambda: None
        server = worker_class(backend, args.concurrency, check, time.time() - psutil.Process().create_time())
        spec = ServerSpec(server, backend.server_for(queue), (FUNCTION,))
        if (serve_as_child := current_interceptor()) is not None:
            _prepare_child(args, spec.name)
            serve_as_child(*spec)
        if not endpoints(args):
            # The machine's development registry would let the workers of different projects run each other's tasks.
            args.etcd = start_private_registry()
            launch = launch.with_arguments("--etcd", args.etcd)
        if len(queues) > 1:
            launches = {
                f"queue {name}" + f" of {entry.alias}" * (entry is not backend): launch.with_arguments(
                    f"--backend={entry.alias}", f"--queue-name={name}"
                )
                for entry, name in queues
            }
            sys.exit(supervise_servers(launches, args))
        program = running_program(os.getcwd())
        if not self._called_from_command_line and settings.SETTINGS_MODULE:  # children must not repeat the script
            arguments = f"--backend={backend.alias}", f"--queue-name={queue}", f"--concurrency={args.concurrency or 1}"
            paths = f"--settings={settings.SETTINGS_MODULE}", f"--pythonpath={os.path.abspath(sys.path[0])}"
            program = Program(
                module="django.__main__", arguments=("palm_worker", *arguments, *paths), folder=os.getcwd()
            )
        sys.exit(serve_or_supervise(spec, args, program, launch, DevRegistry(endpoints(args))))


@contextmanager
def _checks_without_tasks() -> Iterator[None]:
    Backend._checks_import_tasks = False
    try:
        yield
    finally:
        Backend._checks_import_tasks = True


def _prepare_child(args: argparse.Namespace, server: str) -> None:
    """Set up a process that runs tasks. It gets here by running the worker's command line again."""
    set_up_logging(args)
    if args.json_logs:
        print_json(has_extras=args.log_extra)
        identify(server)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a timeout would lose what is buffered
    _fail_tasks_that_stop_their_process()


def _fail_tasks_that_stop_their_process() -> None:
    """Make a task raise KeyboardInterrupt where it would send SIGINT or SIGTERM to its own process.

    A child ignores these signals, because service managers send them to every process, and a handler cannot tell who
    sent one. The task would therefore carry on as if nothing had happened.
    """
    ignoring = signal.getsignal(signal.SIGTERM)

    def on_sent(name: str) -> None:
        if signal.getsignal(signal.Signals[name]) is ignoring:
            raise KeyboardInterrupt(f"the task sent {name} to its own process")

    own_signal_listeners.append(on_sent)
