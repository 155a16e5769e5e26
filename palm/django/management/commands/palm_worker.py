"""`manage.py palm_worker`: run the project's tasks. It is `palm run` for one server for each queue."""

from __future__ import annotations

import argparse
import os
import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from palm.cli.options import endpoints, workers
from palm.cli.run import add_serving_options, serve_or_supervise, supervise_servers
from palm.cli.run_server_arguments import ServerSpec
from palm.django.backend import FUNCTION, Backend, palm_backends
from palm.django.journal import DjangoJournal
from palm.django.worker import worker_class
from palm.errors import did_you_mean
from palm.process.channel import supervisor_channel
from palm.process.dev_registry import DevRegistry, start_private_registry
from palm.process.launch import own_launch
from palm.process.parent import end_with_parent
from palm.process.program import running_program
from palm.process.stopping import exit_on_sigterm_as_init


class Command(BaseCommand):  # type: ignore[misc]  # Django ships no types
    help = "Runs the tasks of a PALM task backend. Ctrl-C or SIGTERM lets the running tasks finish."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--backend", metavar="ALIAS", help="entry in TASKS (default: the first that uses PALM)")
        parser.add_argument("--queue-name", metavar="NAME[,...]", help="queues to run (default: all in QUEUES)")
        parser.add_argument("--concurrency", type=workers, metavar="N", help="threads in each process (default: 1)")
        add_serving_options(parser)
        parser.set_defaults(journal="", namespace=None)

    def handle(self, **options: Any) -> None:
        end_with_parent()
        exit_on_sigterm_as_init()
        supervisor_channel()  # keep child processes from inheriting the supervisor's environment variable
        args, launch = argparse.Namespace(**options), own_launch(os.getcwd())
        if args.journal or args.namespace:
            raise CommandError(
                "the worker must agree with the web processes: set JOURNAL or NAMESPACE in TASKS instead"
            )
        backend = _choose_backend(args.backend)
        queues = _choose_queues(backend, args.queue_name)
        args.journal = backend.journal_url or DjangoJournal(backend.database).connection_string()
        args.namespace = backend.namespace
        _prepare_connections()
        if not endpoints(args):
            # The machine's development registry would let the workers of different projects run each other's tasks.
            args.etcd = start_private_registry()
            launch = launch.with_arguments("--etcd", args.etcd)
        if len(queues) > 1:
            launches = {f"queue {queue}": launch.with_arguments(f"--queue-name={queue}") for queue in queues}
            sys.exit(supervise_servers(launches, args))
        spec = ServerSpec(worker_class(backend, args.concurrency), backend.server_for(queues[0]), (FUNCTION,))
        sys.exit(serve_or_supervise(spec, args, running_program(os.getcwd()), launch, DevRegistry(endpoints(args))))


def _choose_backend(alias: str | None) -> Backend:
    backends = palm_backends()
    alias = alias or next(iter(backends), "default")
    if alias not in backends:
        raise CommandError(f'TASKS[{alias!r}] must have "BACKEND": "palm.django.Backend"')
    return backends[alias]


def _choose_queues(backend: Backend, names: str | None) -> list[str]:
    if names is None:
        return sorted(backend.queues) or ["default"]
    queues = [names] if names in backend.queues else sorted(set(names.split(",")))
    for queue in queues:
        if queue not in backend.queues:
            raise CommandError(f"the queue {queue!r} is not in QUEUES{did_you_mean(queue, backend.queues)}")
    return queues


def _prepare_connections() -> None:
    """Close the connections that start-up has opened, and make SQLite's `atomic` blocks wait for the write lock.

    By default, a block that reads before it writes fails at once if the dispatcher has committed in between.
    """
    for connection in connections.all():
        connection.close()
        if connection.vendor == "sqlite":
            connection.settings_dict["OPTIONS"].setdefault("transaction_mode", "IMMEDIATE")
