"""The warnings that a job's data frames differ from those of pandas.

Sources and sinks report a `Finding` for each column. In a direct job they run in the workers, which cannot know what
the job has logged, so their answers carry the findings to the client. Only the client turns findings into text.
"""

from __future__ import annotations

import shlex
from functools import partial
from itertools import groupby
from typing import Callable, Iterable, Mapping, Sequence

import msgspec

from palm.named_jobs.data_warnings import DataWarnings

# Workers send these kinds, and journals remember them.
MISSING_INTEGERS = "missing integers"
UNREAD_INDEX = "unread index"
UNRETURNED_INDEX = "unreturned index"
UNNAMED_INDEX = "unnamed index"
TRUNCATED_TIMES = "truncated times"  # only workers of 0.16.0 report it


class Finding(msgspec.Struct, frozen=True):
    """The cause of a warning about one column of the source or sink at `url`.

    Attributes:
        column: The name of the column or index, or "" for an unnamed index.
        type_name: The class to suggest in `types=`, if that option is the remedy.
    """

    kind: str
    url: str
    column: str
    type_name: str = ""


class FrameWarnings:
    """Collects the findings of a run, or of a worker's attempt, and logs them if it has the job's `warnings`.

    Attributes:
        index_names: The columns that pandas would read as the source's index, and so keep in every result.
        max_chunk_rows: The number of rows in the source's largest data frame so far.
    """

    def __init__(self, warnings: DataWarnings | None = None) -> None:
        self.index_names: frozenset[str] = frozenset()
        self.max_chunk_rows = 0
        self._warnings = warnings
        self._findings: dict[tuple[str, str], Finding] = {}

    def findings(self) -> list[Finding]:
        return list(self._findings.values())

    def has_found(self, kind: str, column: str) -> bool:
        return (kind, column) in self._findings

    def report(self, findings: Iterable[Finding]) -> None:
        """Add findings. Consecutive ones of the same kind share a line of the log."""
        new = [finding for finding in findings if not self.has_found(finding.kind, finding.column)]
        self._findings.update({(finding.kind, finding.column): finding for finding in new})
        if self._warnings is None:
            return
        for (kind, _), group in groupby(new, lambda finding: (finding.kind, finding.url)):
            if kind in _TEXTS:  # a worker of another release may know other kinds
                by_column = {finding.column: finding for finding in group}
                self._warnings.warn_of_all(kind, by_column, partial(_describe, by_column))


def _describe(by_column: Mapping[str, Finding], columns: Sequence[str]) -> str:
    findings = [by_column[column] for column in columns]
    return f"{findings[0].url} {_TEXTS[findings[0].kind](findings)}"


def _missing_integers(findings: Sequence[Finding]) -> str:
    remedy = f"begin the function with df = df.astype({ {finding.column: 'float64' for finding in findings} })"
    if all(finding.type_name for finding in findings):
        remedy = _types_advice(findings)
    return (
        f"has missing integers in {_names(findings)}, so the function gets a type such as Int64 instead of pandas' "
        f"float64, and a filter with != drops those rows: for pandas' results, {remedy}. Floats round integers "
        "beyond 2**53"
    )


def _unread_index(findings: Sequence[Finding]) -> str:
    return (
        f"has a pandas index ({_names(findings)}) that reaches neither the function nor the output: if it holds ids "
        "or dates, write the input with df.reset_index().to_parquet(...)"
    )


def _unreturned_index(findings: Sequence[Finding]) -> str:
    return (
        f"does not get the input's index ({_names(findings)}), because the function receives it as an ordinary column: "
        "to keep it, return that column, and include it in any select="
    )


def _unnamed_index(findings: Sequence[Finding]) -> str:
    return "does not get the unnamed index of the function's results: if it holds ids or dates, return df.reset_index()"


def _truncated_times(findings: Sequence[Finding]) -> str:
    return (
        f"has times of day with nanoseconds in {_names(findings)}, of which the function gets only the microseconds: "
        "to keep every digit, declare the field as str"
    )


_TEXTS: dict[str, Callable[[Sequence[Finding]], str]] = {
    MISSING_INTEGERS: _missing_integers,
    UNREAD_INDEX: _unread_index,
    UNRETURNED_INDEX: _unreturned_index,
    UNNAMED_INDEX: _unnamed_index,
    TRUNCATED_TIMES: _truncated_times,
}


def _names(findings: Sequence[Finding]) -> str:
    return ", ".join(repr(finding.column) if finding.column else "unnamed" for finding in findings)


def _types_advice(findings: Sequence[Finding]) -> str:
    """Return the suggested options in the syntax of Python, and in that of a shell."""
    arguments = "types={" + ", ".join(f"{finding.column!r}: {finding.type_name}" for finding in findings) + "}"
    flag = _flag("--types", ",".join(f"{finding.column}={finding.type_name}" for finding in findings))
    return f"add {arguments} to Files (or `{flag}` to palm job), for a new job in a new folder"


def _flag(name: str, value: str) -> str:
    separator = "=" if value.startswith("-") else " "  # argparse would take such a value for an option
    return name + separator + shlex.quote(value)
