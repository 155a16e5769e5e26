"""The results of replays, in the form in which they pass between processes."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct, field

BUDGET_SPENT = "the budget was spent; raise --palm-check-budget"
ONLY_CACHE = "it wrote only to Django's cache"


class NotChecked(Exception):
    """A request cannot be checked. The message is the reason, which the summary shows."""


class ReplayDiffers(NotChecked):
    """The replay did not do what the test's own request did, so other replays would prove nothing."""


class Skipped(NotChecked):
    """A replay would change real data. This does not fail the command, even if nothing else is checked."""


class RolledBack(NotChecked):
    """A request needs no check, because none of its writes is kept."""


class SuiteFinding(Struct):
    """An error or a question.

    Attributes:
        cause: A name without line numbers, such as `shop.take:stock`.
        rank: The position in the report. Wrong data comes first.
        lines: The explanation.
        steps: A table of everything that the requests did.
        insert_line: The file and line of the write that raced, if that is an insert.
        racing_lines: The files and lines that the report blames for the read and the write, if they are known.
        outcome: The part of `lines` that says what went wrong. The report shows only this part if another finding has
            explained the same race.
        conflict: The table, and the lines of the stale read and of the other request's write, if they are known.
    """

    cause: str
    kind: str
    is_error: bool
    rank: int
    lines: list[str]
    steps: list[str]
    insert_line: tuple[str, int] | None = None
    racing_lines: list[tuple[str, int]] = field(default_factory=list)
    outcome: list[str] = field(default_factory=list)
    conflict: str = ""

    @property
    def id(self) -> str:
        """The name under which the user can accept the finding."""
        return f"{self.cause}:{self.kind.replace(' ', '-')}"

    @property
    def cause_id(self) -> str:
        """The name that accepts the cause's other outcomes too, but no error if this is only a question."""
        return f"{self.cause}:{'all' if self.is_error else 'questions'}"

    @property
    def ids(self) -> set[str]:
        """All names that accept the finding."""
        return {self.id, self.cause_id, f"{self.cause}:all"}


class Checked(NamedTuple):
    """The result of a child. `gaps` describes the runs that a limit has left out."""

    findings: list[SuiteFinding]
    gaps: list[str]


class Result(Struct):
    """The result for one kind of request or call, or for two requests that followed each other.

    Attributes:
        endpoints: The endpoint of each request, such as `POST /stock/<item>/take`, or the name of a function. It is
            empty if a whole simulator test was left out.
        request_kind: A text that is equal for requests with the same endpoint and writes.
        is_refused: Whether the application refused the request, although it wrote something.
        has_written: False if the request's method suggests a write, but none was seen.
        reason: Why the request was not checked, or "" if it was.
        gaps: What a limit has left out of a check that otherwise ran.
        views: The view of each request, or "" if that is unknown.
        is_rolled_back: Whether the request turned out to keep none of its writes.
        is_skipped: Whether it was left out on purpose, so that the command passes even if nothing else is checked.
        is_repeated_refresh: Whether the replay was left out, because another has covered its session's refresh.
        is_note: Whether `reason` is a note about the whole run, and there are no endpoints.
        is_function: Whether this is the result for a server's function or a task.
        is_only_overlapped: Whether the function was not killed, because nothing would deliver its message again.
        is_replayed: Whether a replay has given a verdict.
        writing_requests: If this is a note without a reason, how many of the test's requests and calls wrote.
        repeats: How many of those were left out only because `--palm-every-request` was not given.
        invalid_requests: How many of the test's refused requests were taken for invalid input, and so left out.
        extra_cpu_s: Replaces `cpu_s` after the first round, which another process may not have finished yet.
    """

    test: str
    endpoints: list[str]
    request_kind: str = ""
    is_refused: bool = False
    has_written: bool = True
    reason: str = ""
    gaps: list[str] = field(default_factory=list)
    findings: list[SuiteFinding] = field(default_factory=list)
    cpu_s: float = 0.0
    is_function: bool = False
    is_only_overlapped: bool = False
    views: list[str] = field(default_factory=list)
    is_rolled_back: bool = False
    is_skipped: bool = False
    is_repeated_refresh: bool = False
    is_note: bool = False
    is_replayed: bool = False
    writing_requests: int = 0
    repeats: int = 0
    invalid_requests: int = 0
    extra_cpu_s: float = 0.0
