"""Planted bugs in the fast path for single messages."""

from __future__ import annotations

from palm.lab.mutation import prepend, remove_statements, replace_name
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "call-result-not-cached",
        "core.server.fast_path:ServerFastPath.end_unrecorded",
        remove_statements("add_result"),
        "a message that ran on the fast path runs again when it is resent",
        {"calls/one-at-a-time": "at-most-once"},
    ),
    Planted(
        "running-call-never-recorded",
        "runtime.fast_path:IdleFastPath.record_running",
        prepend("return"),
        "a duplicate runs if it arrives while the message is running on the fast path",
        {"calls/one-at-a-time": "at-most-once"},
    ),
    Planted(
        "call-without-timeout",
        "core.client.fast_path:ClientFastPath.finish_bookkeeping",
        replace_name("start_one", "NEVER_NS"),
        "a message that was sent on the fast path is never resent",
        {"calls/one-at-a-time": "drained"},
    ),
    Planted(
        "call-result-not-counted",
        "core.client.fast_path:ClientFastPath.end_call",
        remove_statements("delivered"),
        "a result that arrives on the fast path is missing from the ledger",
        {"calls/one-at-a-time": "conserved"},
    ),
)
