"""Says which of PostgreSQL's errors pass by themselves, so that the transaction is worth repeating.

The journal and the tables of a named job share this list. The codes and their names are those of the appendix
"PostgreSQL Error Codes". A driver's exception classes are no guide: they mix passing and lasting errors, and lack the
codes of newer servers.
"""

from __future__ import annotations

_PASSING_CLASSES = {
    "08": "connection_exception",
    "40": "transaction_rollback",  # deadlocks and serialization failures
    "53": "insufficient_resources",
    "57": "operator_intervention",  # statement_timeout, idle_session_timeout, a cancellation or a restart
    "58": "system_error",
}
_PASSING_CODES = {
    "25P03": "idle_in_transaction_session_timeout",
    "25P04": "transaction_timeout",
    "55006": "object_in_use",
    "55P03": "lock_not_available",  # lock_timeout
    "72000": "snapshot_too_old",
}
_LASTING_CODES = {
    "40002": "transaction_integrity_constraint_violation",
    "53100": "disk_full",
    "53400": "configuration_limit_exceeded",
}
"""The exceptions within the passing classes."""


def is_passing(sqlstate: str) -> bool:
    return sqlstate in _PASSING_CODES or (sqlstate[:2] in _PASSING_CLASSES and sqlstate not in _LASTING_CODES)
