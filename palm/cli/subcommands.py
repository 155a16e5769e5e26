"""The subcommands of `palm` and their summaries, in the order in which `--help` lists them.

The summaries are kept in this module so that `palm --help` does not have to import every subcommand, which would take
about a second.
"""

from __future__ import annotations

from typing import Final

SUBCOMMANDS: Final = {
    "run": "run a server; Ctrl-C shuts it down gracefully, and a second Ctrl-C stops it immediately",
    "call": "call a function with one message and print its result",
    "job": "send each line of a file to a function or pipeline and print the results, one per line",
    "jobs": "list, show, retry or delete the named jobs in a journal",
    "tasks": "enqueue, inspect, cancel and replay background tasks, and list their cron schedules",
    "journal": "create or upgrade the tables of a journal (`palm journal migrate`)",
    "store": "read, write and watch keys in a server's store",
    "ps": "list live instances with their functions, host, uptime, messages in flight and rate",
    "top": "show live throughput, errors and latency for all functions and jobs (prints once if piped)",
    "why": "show what background tasks and jobs older than five seconds are waiting for, and their progress",
    "cancel": "cancel a job of any client, by the id that `palm why` shows",
    "health": "check that the instances on this machine respond and accept messages",
    "drain": "shut down a server's instances gracefully, like SIGTERM: they finish their messages and exit",
    "restart": "replace a server's instances one at a time with the code that is now on disk",
    "secure": "restrict the cluster to authenticated members and encrypt their traffic",
    "dlq": "list, show, replay or purge dead letters (undeliverable messages)",
    "demo": "start a temporary cluster, analyse the Python standard library with it and check the results",
    "registry": "run an in-memory, etcd-compatible registry for development and tests",
    "gateway": "serve the cluster's functions over HTTP, with a monitoring dashboard",
    "check": "find races and lost effects in a server without writing a test "
    "(exit code: 0 no error, 1 errors, 2 nothing could be checked)",
    "simulate": "run scenario files in the simulator or on real processes "
    "(exit code: 0 all checks hold, 1 a check is broken, 2 inconclusive, 3 the run could not be performed)",
    "scenario": "validate scenario files, or print their JSON Schema",
    "calibrate": "fit the simulator's delays, service times and CPU costs to a recording of a real run",
    "plan": "simulate a scenario with several values of one parameter, and show where scaling levels off",
}
"""Each subcommand is a module in `palm.cli` that defines `add_arguments` and `run`."""

CHECKING_SUBCOMMANDS: Final = ("simulate", "scenario", "calibrate", "plan")
"""The subcommands whose exit code reports the result of a check. These subcommands use exit code 2 for an inconclusive
check, so they report usage errors with exit code 3 instead of the usual 2.
"""
