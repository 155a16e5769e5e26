"""The verbs of `palm`, in the order in which help shows them, and what each does.

Help only needs this file, as the imports of all verbs take a second.
"""

from __future__ import annotations

from typing import Final

SUBCOMMANDS: Final = {
    "run": "run a server until Ctrl-C, which drains it (a second one stops at once)",
    "call": "call a function with one message and print its result",
    "job": "send each line of a file through a route and print the results, one a line",
    "store": "read, write and watch the keys of a server's store",
    "ps": "show the live instances: functions, host, age, in flight, rate",
    "top": "show the present work of all functions and jobs: messages per second, errors, times (once if piped)",
    "why": "show jobs that have run for five seconds, how far they are, and what they wait for",
    "health": "check that the instances on this machine answer and take messages",
    "drain": "let the instances of a server finish their messages and leave, as SIGTERM does",
    "secure": "let only members into the cluster, and encrypt their messages",
    "dlq": "dead letters: list, show, replay or purge what clients on this machine have kept",
    "demo": "start a small cluster, stream the standard library through it, check the totals, and clean up",
    "registry": "serve etcd's API from this process, in memory only: for development and tests",
    "gateway": "serve the cluster's functions by HTTP, and a page that shows what it does",
    "simulate": "run scenario files, simulated or for real "
    "(exit code: 0 holds, 1 broken, 2 inconclusive, 3 the harness failed)",
    "scenario": "check scenario files, or print their JSON Schema",
    "calibrate": "fit the simulator's delays, service times and costs to the recording of a real run",
    "plan": "simulate a scenario with several values of one number, and show from where on more does not help",
}
"""One module in `palm.cli` for each, with `add_parser` and `run`."""

VERDICTS: Final = ("simulate", "scenario", "calibrate", "plan")
"""Verbs whose exit codes are verdicts: 2 means inconclusive there, and a wrong command line is 3."""
