"""Hides passwords in error messages, which quote arguments and often end up in a log.

Arbitrary text is searched only for `scheme://user:secret@`. Any other secret is hidden only if the command's own
arguments or environment variables contain it, and only next to the text that surrounds it there.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from palm.core.text.printable import one_line

_IN_TEXT = re.compile(r"""(?<=\w)(://[^\s/?#:"\[]*:)[^\s/?#"]+(?=@)""")

_ENDPOINT = re.compile(r"(?:^|,)(?:[\w.=-]+=)?(?:\w+://)?([\w.@-]+:)(?!/)(.+?)(@)[\w.-]+:\d+(?=[,/]|$)", re.DOTALL)
_URL = re.compile(r"""^(?:[^:]*=|-\w)?[\s'"]*(?!https?://[^/:]*:\d+[/,?])[\w+:]+:/?(/[^/:\[]*:)(.+)(@)""", re.DOTALL)
"""The password reaches to the last `@`, because it may have an unescaped one. A web address with a port has none."""
_PARAMETER = re.compile(r"(password\s*=\s*)('(?:[^'\\]|\\.)*'|[^\s&]+)()", re.IGNORECASE)
_PASSWORD_VARIABLE = re.compile(r"(PASSWORD|PASSWD|_PASS|_PWD)$", re.IGNORECASE)
"""The name of a variable whose whole value is a password, such as `PGPASSWORD`."""

MIN_CUT_CHARS = 8
"""A message may quote only the start of a long argument. This much of a secret is enough to recognize it."""


class _Secret(NamedTuple):
    before: str
    text: str
    after: str


def hide_passwords(text: str, arguments: Sequence[str] = ()) -> str:
    """Replace passwords with asterisks. `arguments` are searched for secrets in addition to `sys.argv`."""
    secrets = []
    for secret in _given_secrets([*sys.argv[1:], *arguments]):
        for spelling in dict.fromkeys((secret.text, one_line(secret.text), repr(secret.text)[1:-1])):
            secrets.append(secret._replace(text=spelling))
    # Two passwords may begin alike. Hiding only that beginning would leave the rest unrecognizable.
    secrets.sort(key=lambda secret: len(secret.text), reverse=True)
    for secret in secrets:
        text = text.replace("".join(secret), f"{secret.before}***{secret.after}")
    for secret in secrets:
        text = _hide_if_cut(text, secret)
    return _IN_TEXT.sub(r"\1***", text)


def _given_secrets(arguments: list[str]) -> Iterator[_Secret]:
    variables = []
    for name, value in os.environ.items():
        if not name.startswith("PALM_"):  # in free text, the word after an empty value is not a password
            value = value.replace("password= ", "")
        variables.append(value)
    for value in arguments + variables:
        yield from map(_Secret._make, _find_in_addresses(value) + _PARAMETER.findall(value))
    for name, password in os.environ.items():
        if password and _PASSWORD_VARIABLE.search(name):
            yield _Secret(":", password, "@")
            yield _Secret("password=", password, "")
    for option, value in pairwise(arguments):
        if (
            re.fullmatch(r"--?([\w-]+-)?password", option) and value
        ):  # PALM has no such option, so its error quotes both
            yield _Secret(f"{option} ", value, "")


def _find_in_addresses(value: str) -> list[tuple[str, str, str]]:
    if "@" not in value:  # the search takes quadratic time on a long list of hosts
        return []
    if in_whole_value := _ENDPOINT.findall(value) or _URL.findall(value):
        return in_whole_value
    # A URL may be one word of a command, or a string in JSON.
    return [found for word in value.replace('"', " ").split() for found in _URL.findall(word)]


def _hide_if_cut(text: str, secret: _Secret) -> str:
    if len(secret.text) < MIN_CUT_CHARS:
        return text
    first, *rest = text.split(secret.before + secret.text[:MIN_CUT_CHARS])
    for piece in rest:
        quoted = os.path.commonprefix([piece, secret.text[MIN_CUT_CHARS:]])
        first += f"{secret.before}***{piece[len(quoted) :]}"
    return first
