"""Hides passwords in error messages, which quote arguments and often end up in a log.

Arbitrary text is searched only for `scheme://user:secret@`. Any other secret is hidden only if the command's own
arguments or `PALM_*` variables contain it, and only next to the text that surrounds it there.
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

MIN_CUT_CHARS = 8
"""A message may quote only the start of a long argument. This much of a secret is enough to recognize it."""


class _Secret(NamedTuple):
    before: str
    text: str
    after: str


def hide_passwords(text: str, arguments: Sequence[str] = ()) -> str:
    """Replace passwords with asterisks. `arguments` are searched for secrets in addition to `sys.argv`."""
    for secret in _given_secrets([*sys.argv[1:], *arguments]):
        for spelling in dict.fromkeys((secret.text, one_line(secret.text), repr(secret.text)[1:-1])):
            text = _hide(text, secret._replace(text=spelling))
    return _IN_TEXT.sub(r"\1***", text)


def _given_secrets(arguments: list[str]) -> Iterator[_Secret]:
    variables = [value for name, value in os.environ.items() if name.startswith("PALM_")]
    for value in arguments + variables:
        in_addresses = _ENDPOINT.findall(value) or _URL.findall(value)
        if not in_addresses:  # a URL may be one word of a command, or a string in JSON
            in_addresses = [found for word in value.replace('"', " ").split() for found in _URL.findall(word)]
        yield from map(_Secret._make, in_addresses + _PARAMETER.findall(value))
    if password := os.environ.get("PALM_ETCD_PASSWORD"):
        yield from (_Secret(":", password, "@"), _Secret("password=", password, ""))
    for option, value in pairwise(arguments):
        if (
            re.fullmatch(r"--?([\w-]+-)?password", option) and value
        ):  # PALM has no such option, so its error quotes both
            yield _Secret(f"{option} ", value, "")


def _hide(text: str, secret: _Secret) -> str:
    text = text.replace("".join(secret), f"{secret.before}***{secret.after}")
    if len(secret.text) < MIN_CUT_CHARS:
        return text
    first, *rest = text.split(secret.before + secret.text[:MIN_CUT_CHARS])
    for piece in rest:
        quoted = os.path.commonprefix([piece, secret.text[MIN_CUT_CHARS:]])
        first += f"{secret.before}***{piece[len(quoted) :]}"
    return first
