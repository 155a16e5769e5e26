"""The subcommands of `palm` and their summaries, in the groups in which `--help` lists them.

The summaries are kept in this module so that `palm --help` does not have to import every subcommand, which would take
about a second.
"""

from __future__ import annotations

import textwrap
from typing import Final

GROUPS: Final = {
    "run servers": {
        "run": "run a server; Ctrl-C shuts it down gracefully, and a second Ctrl-C stops it immediately",
        "gateway": "serve the cluster's functions over HTTP, with a monitoring dashboard",
        "registry": "run an in-memory, etcd-compatible registry for development and tests",
        "demo": "start a temporary cluster, analyse the Python standard library with it and check the results",
    },
    "send work": {
        "call": "call a function with one message and print its result",
        "job": "run a function or pipeline over lines of text, or with --name over CSV, Parquet, SQL or Kafka",
        "tasks": "enqueue, inspect, cancel and replay background tasks, and list their cron schedules",
        "jobs": "list, show, retry or delete the named jobs in a journal",
        "store": "read, write and watch keys in a server's store",
    },
    "inspect a cluster": {
        "ps": "list live instances with their functions, host, uptime, messages in flight and rate",
        "top": "show live throughput, errors and latency for all functions and jobs (prints once if piped)",
        "why": "show what background tasks and jobs older than five seconds are waiting for, and their progress",
        "health": "check that the instances on this machine respond and accept messages",
    },
    "operate a cluster": {
        "restart": "replace a server's instances one at a time with the code that is now on disk",
        "drain": "shut down a server's instances gracefully, like SIGTERM: they finish their messages and exit",
        "cancel": "cancel a job of any client, by the id that `palm why` shows",
        "dlq": "list, show, replay or purge dead letters (undeliverable messages)",
        "journal": "create or upgrade the tables of a journal (`palm journal migrate`)",
        "secure": "restrict the cluster to authenticated members and encrypt their traffic",
    },
    "test in the simulator": {
        "check": "find races and lost effects in a server without writing a test "
        "(exit code: 0 no error, 1 errors, 2 nothing could be checked)",
        "reproduce": "run a failed task or a dead letter again in the simulator "
        "(exit code: 0 no error, 1 the same error, 2 it could not run, 3 another error)",
        "simulate": "run scenario files in the simulator or on real processes "
        "(exit code: 0 all checks hold, 1 a check is broken, 2 inconclusive, 3 the run could not be performed)",
        "scenario": "validate scenario files, or print their JSON Schema",
        "calibrate": "fit the simulator's delays, service times and CPU costs to a recording of a real run",
        "plan": "simulate a scenario with several values of one parameter, and show where scaling levels off",
    },
}

SUBCOMMANDS: Final = {name: summary for group in GROUPS.values() for name, summary in group.items()}
"""Each subcommand is a module in `palm.cli` that defines `add_arguments` and `run`."""

CHECKING_SUBCOMMANDS: Final = ("simulate", "scenario", "calibrate", "plan")
"""The subcommands whose exit code reports the result of a check. These subcommands use exit code 2 for an inconclusive
check, so they report usage errors with exit code 3 instead of the usual 2.
"""


def overview() -> str:
    """Return the list of subcommands for `palm --help`."""
    lines = []
    for title, group in GROUPS.items():
        lines += ["", f"{title}:"]
        for name, summary in group.items():
            lines += textwrap.wrap(summary, 79, initial_indent=f"  {name:<11}", subsequent_indent=" " * 13)
    return "\n".join(lines[1:])
