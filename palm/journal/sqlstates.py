"""Says which of PostgreSQL's errors pass by themselves, and which are the fault of the values in a statement.

The journal and the tables of a named job share these lists. The codes and their names are those of the appendix
"PostgreSQL Error Codes". A driver's exception classes are no guide: they mix passing and lasting errors, and lack the
codes of newer servers.
"""

from __future__ import annotations

import re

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

_VALUE_CLASSES = {"22": "data_exception", "23": "integrity_constraint_violation", "P0": "plpgsql_error"}
_VALUE_CODES = {
    "38000": "external_routine_exception",  # a trigger in Python or Perl has raised an exception
    "44000": "with_check_option_violation",
    "54000": "program_limit_exceeded",  # such as a value that is too large for an index
}
_OUTAGE_CLASSES = {
    "25": "invalid_transaction_state",  # such as a read-only replica
    "28": "invalid_authorization_specification",
    "3D": "invalid_catalog_name",
    "53": "insufficient_resources",
    "F0": "config_file_error",
    "HV": "fdw_error",
    "XX": "internal_error",  # such as a corrupted table
}
"""The classes that are not about a value even if a trigger raises them."""
_OUTAGE_CODES = {"2200H": "sequence_generator_limit_exceeded"}
_OUTAGE_SOURCES = {
    "varsup.c": "transaction id wraparound",
    "multixact.c": "multixact wraparound",
    "xact.c": "too many commands or subtransactions",
    "async.c": "the queue of NOTIFY is full",
    "md.c": "a table has reached its largest size",
    "bufmgr.c": "the same, since PostgreSQL 16",
}
"""The server's source files that report its own state with the code 54000. Unlike messages, they are not translated."""
_OUTAGE_TEXT = re.compile(r"database is not accepting commands")
"""A foreign table or a proxy passes on only the code and the message of a wraparound."""


def is_about_value(sqlstate: str, message: str, source_file: str | None, *, is_raised_by_trigger: bool) -> bool:
    """Whether an error that does not pass rejects a value, so that the same statement could succeed with another."""
    if sqlstate in _OUTAGE_CODES or sqlstate[:2] in _OUTAGE_CLASSES:
        return False
    if sqlstate == "54000" and (source_file in _OUTAGE_SOURCES or _OUTAGE_TEXT.match(message)):
        return False
    return is_raised_by_trigger or sqlstate in _VALUE_CODES or sqlstate[:2] in _VALUE_CLASSES


def is_passing(sqlstate: str) -> bool:
    return sqlstate in _PASSING_CODES or (sqlstate[:2] in _PASSING_CLASSES and sqlstate not in _LASTING_CODES)
