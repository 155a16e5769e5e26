"""Formats and parses the one-line notation for routes that clients use in status reports, such as `a.f -> [b.g | c.h]
-> d.i`.
"""

from __future__ import annotations

import re
from functools import lru_cache

from palm.core.route import Branching, Route, Stage

MAX_LENGTH = 300
"""The maximum length of a route's text, in characters. Longer routes are abbreviated, because the text becomes a metric
label.
"""

_TOKEN = re.compile(r"[\[|\]]|[^\s\[|\].]+\.[^\s\[|\].]+")


@lru_cache(maxsize=1024)
def route_text(route: Route, *, is_whole: bool = False) -> str:
    """Return a route as one line, which is cut at `MAX_LENGTH` characters unless `is_whole` is true."""
    shape = re.sub(r"[^.\[|\]]", "", route.shape) if isinstance(route, Branching) else "." * len(route)
    shape = re.sub(r"(?<=[.\]])(?=[.\[])", " -> ", shape).replace("|", " | ")
    stages = iter(route)
    text = re.sub(r"\.", lambda _: str(next(stages)), shape)
    return text if is_whole or len(text) <= MAX_LENGTH else text[:MAX_LENGTH].rpartition(" ")[0] + " ..."


def stages_in(text: str) -> list[Stage]:
    """Parse a route that was formatted by `route_text`, and return its (server, function) stages in order."""
    return [Stage(*token.split(".")) for token in _TOKEN.findall(text) if "." in token]


def edges_in(text: str) -> list[tuple[Stage, Stage]]:
    """Return the (sender, receiver) pairs of adjacent stages in a route's text."""
    edges: list[tuple[Stage, Stage]] = []
    senders: list[Stage] = []
    open_forks: list[tuple[list[Stage], list[Stage]]] = []  # the stage before the branches, and the branches' ends
    for token in _TOKEN.findall(text):
        if token == "[":
            open_forks.append((senders, []))
        elif token == "|" and open_forks:
            open_forks[-1][1].extend(senders)
            senders = open_forks[-1][0]
        elif token == "]" and open_forks:
            senders = open_forks.pop()[1] + senders
        elif "." in token:
            stage = Stage(*token.split("."))
            edges += [(sender, stage) for sender in senders]
            senders = [stage]
    return edges
