"""The built-in payload generators that a scenario can name."""

from __future__ import annotations

from itertools import count
from typing import Callable, Iterator, Mapping

from palm.sim.draws import DrawKey

_SYLLABLES = ("ba", "den", "fi", "gor", "ha", "ka", "lim", "mo", "nes", "pu", "ra", "sol", "ti", "vu", "wen", "zo")


def _numbers(key: DrawKey) -> Iterator[bytes]:
    return (b"%d" % number for number in count())


def _words(key: DrawKey) -> Iterator[bytes]:
    for random in map(key.random, count()):
        length = random.randint(3, 12)
        words = ["".join(random.choices(_SYLLABLES, k=random.choice((1, 2, 3)))) for _ in range(length)]
        yield " ".join(words).encode()


GENERATORS: Mapping[str, Callable[[DrawKey], Iterator[bytes]]] = {"numbers": _numbers, "words": _words}
"""The built-in payload generators, by name. The generator `numbers` yields 0, 1, 2 and so on as text, so each payload
equals its own index. The generator `words` yields lines of 3 to 12 made-up words.
"""
