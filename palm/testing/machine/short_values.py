"""Shortens the values in the table of a failure, and keeps the parts that tell them apart."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import groupby
from os.path import commonprefix

from palm.testing.machine.history import Call, as_line

MAX_ARGUMENT_CHARACTERS, MAX_ANSWER_CHARACTERS = 24, 40
END_CHARACTERS = 8
"""How much is kept of the end of a value, and on each side of a difference."""


class ShortValues:
    def __init__(self, history: Sequence[Call]) -> None:
        self._arguments = {as_line(value) for call in history for value in call.arguments.values()}
        self._answers = {as_line(call.answer) for call in history}

    def call(self, call: Call) -> str:
        values = {
            name: shorten(as_line(value), self._arguments, MAX_ARGUMENT_CHARACTERS)
            for name, value in call.arguments.items()
        }
        keywords = ", ".join(f"{name}={value}" for name, value in values.items())
        if call.is_rpc:
            text = keywords
        elif isinstance(call.payload, Mapping):
            text = "{" + ", ".join(f"{name!r}: {value}" for name, value in values.items()) + "}"
        else:
            text = values.get(None) or f"{type(call.payload).__name__}({keywords})"
        return f"{call.function.name}({text})"

    def answer(self, call: Call) -> str:
        return shorten(as_line(call.answer), self._answers, MAX_ANSWER_CHARACTERS)


def shorten(text: str, others: Collection[str], limit: int) -> str:
    """Keep the start and the end of a text, and its first difference from each other one that would look the same."""
    if len(text) <= limit:
        return text
    start, end = text[: limit - END_CHARACTERS - 3], text[-END_CHARACTERS:]
    kept = {*range(len(start)), *range(len(text) - len(end), len(text))}
    for other in others:
        if other != text and other.startswith(start) and other.endswith(end):
            difference = len(commonprefix([text, other]))
            kept.update(range(difference - END_CHARACTERS, difference + END_CHARACTERS))
    runs = groupby(range(len(text)), kept.__contains__)
    return "".join("".join(text[index] for index in run) if is_kept else "..." for is_kept, run in runs)
