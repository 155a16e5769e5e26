"""Keeps passwords, tokens and cookies out of a report, which usually ends up in a CI log.

No list of names can find every secret. So a value is shown only if it is a number or a few plain words, and even then
not if the request or a row has it under a name that suggests a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain
from typing import Any
from urllib.parse import parse_qsl

from palm.sim.timeline.model import AWAIT, EVENT, RETURN, START, Step, Timeline
from palm.testing.findings.facts import Fact, leaves, parse
from palm.testing.suite_check.databases.rows import Row
from palm.testing.suite_check.recording.requests import Request

DATABASE_IS_LOCKED = "database is locked"
MIN_SECRET_CHARACTERS = 4
"""Shorter values are shown, such as the 3 in a column `passengers`."""

_SECRET_NAME = re.compile(
    r"pass|pwd|(\b|_)(pw|pin|otp)|secret|token|key|hash|salt|session|cookie|auth(?!or(?!iz))|code|sign|nonce|credential",
    re.IGNORECASE,
)
_WORD = r"(?:[A-Z]?[a-z]{1,13}|[A-Z]{1,14}|<\w+>)"
_PLAIN = re.compile(rf"-?\d{{1,12}}(\.\d+)?|({_WORD}[ _]){{0,2}}{_WORD}")
_LITERAL = re.compile(r"'((?:[^']|'')*)'?")
_FORM_PART = re.compile(r'name="([^"]*)"\r\n(?:[^\r]+\r\n)*\r\n([^\r]*)')
_PLAIN_OUTCOME = re.compile(
    rf"\d+ rows?(, committed)?|[A-Z ]+[\d ]*|raised \w+(: {DATABASE_IS_LOCKED}|: UNIQUE constraint failed)?"
    r"|error: [a-z ]+"
)
"""The start of a statement's outcome, before an error message can quote a value."""


class Redaction:
    """Replaces values with placeholders such as `<text 1>`. Equal values get equal ones, so races are still found."""

    def __init__(self, requests: Iterable[Request], facts: Iterable[Fact], rows: Iterable[Row]) -> None:
        named = [pair for request in requests for pair in _named_values(request)]
        named += [(name, str(parse(text))) for fact in facts for name, text in fact.fields]
        # An ORM may write a password back unchanged, and then only the statement has it.
        stored = (pair for row in rows for pair in row.items())
        is_secret_name = cache(_SECRET_NAME.search)
        secrets = {str(value) for name, value in chain(named, stored) if is_secret_name(name)}
        # `Bearer abc` and `session=abc; theme=dark` have the secret in a part.
        self._secrets = {part for value in secrets for part in (value, *re.split(r"[\s;=]+", value))}
        self._placeholders: dict[str, str] = {}

    def fact(self, fact: Fact) -> Fact:
        fields = []
        for name, text in fact.fields:
            value = parse(text)
            shown = self.value(value, is_secret=bool(_SECRET_NAME.search(name)))
            column, *path = name.split(".")  # the keys of a JSON column are data too
            name = ".".join([column, *(key if re.fullmatch(r"[a-z_]{1,24}", key) else self.value(key) for key in path)])
            fields.append((name, text if shown is value else shown))
        return fact._replace(fields=tuple(fields))

    def apply_to(self, timeline: Timeline) -> None:
        """Change the timeline's steps in place."""
        for execution in timeline.executions:
            execution.result = execution.result.partition(":")[0]
        for step in timeline.steps:
            if step.kind == RETURN:
                step.description = step.description.partition(":")[0]
            elif step.kind not in (START, AWAIT, EVENT):
                self._apply_to_effect(step)

    def _apply_to_effect(self, step: Step) -> None:
        step.statements = [(self._sql(sql), self._parameters(values)) for sql, values in step.statements]
        if step.statements:
            step.description = "; ".join(f"{sql} {values}" if values else sql for sql, values in step.statements)
        else:
            operation, _, rest = step.description.partition(" ")
            step.description = f"{step.kind} {operation} {self.value(rest.partition(' ')[0])}".strip()
        known = _PLAIN_OUTCOME.match(step.outcome)
        step.outcome = known[0].strip() if known and step.statements else ""
        step.waited_for = [holder.partition(", whose")[0] for holder in step.waited_for]

    def _sql(self, sql: str) -> str:
        sql = _LITERAL.sub(lambda match: f"'{self.value(match[1])}'", " ".join(sql.split()))
        return re.sub(r"(?<![\w$?])\d+\b", lambda match: str(self.value(match[0])), sql)

    def _parameters(self, values: Any) -> Any:
        if isinstance(values, Mapping):
            return {name: self._parameters(value) for name, value in values.items()}
        if isinstance(values, Sequence) and not isinstance(values, str | bytes):
            return [self._parameters(value) for value in values]
        return self.value(values)

    def value(self, value: Any, *, is_secret: bool = False) -> Any:
        """Return the value itself if it may be shown, and otherwise its placeholder."""
        text = str(value)
        if (
            value is None
            or isinstance(value, bool)
            or len(text) < MIN_SECRET_CHARACTERS
            or re.fullmatch(r"<\w+>", text)
        ):
            return value
        is_secret = is_secret or not self._secrets.isdisjoint((text, *text.split()))
        if not is_secret and _PLAIN.fullmatch(text):
            return value
        return self._placeholders.setdefault(text, f"<text {len(self._placeholders) + 1}>")


def _named_values(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the names and values of a request's headers, query, body and path parameters."""
    context = request.context
    if request.is_asgi:
        yield from ((name.decode("latin-1"), value.decode("latin-1")) for name, value in context.get("headers", ()))
    else:
        yield from ((name, str(value)) for name, value in context.items() if name.startswith("HTTP_"))
    yield from sent_fields(request)
    yield from zip(request.route.split("/"), request.path.split("/"), strict=False)


def sent_fields(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the names and values of a request's query and body."""
    context, body = request.context, request.body[: 1 << 20].decode(errors="replace")
    query = context.get("query_string") or context.get("QUERY_STRING") or ""
    yield from parse_qsl(query.decode("latin-1") if isinstance(query, bytes) else query)
    yield from parse_qsl(body)
    yield from _FORM_PART.findall(body)
    yield from ((".".join(map(str, path)), str(value)) for path, value in leaves(parse(body)))
