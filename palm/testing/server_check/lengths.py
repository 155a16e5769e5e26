"""Makes the lists in a call as long as the numbers that its function compares, in search of a limit on their length.

The limit is often on a total, as in `len(members) + len(invited) > 20`, so the longest list that fits may be shorter
than any compared number. Bisection finds it. Two calls with such a list must not both succeed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from datetime import date, timedelta
from itertools import islice, pairwise
from string import ascii_lowercase
from typing import Any, NamedTuple

from palm.testing.findings.facts import REFERENCE, Path, leaves
from palm.testing.server_check.arguments import MAX_VARIED
from palm.testing.server_check.calls import Call
from palm.testing.server_check.steering import MAX_NUMBERS, compared_values, compared_with
from palm.testing.server_check.trials import Trial

MAX_LENGTH = 100
"""The largest number that is tried as a length. A function may make a query for each item, in each run of a race."""

_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_LAST_NUMBER = re.compile(r"\d+(?=\D*$)")


class ListArgument(NamedTuple):
    """A list in a call's payload. `is_repeating` makes a longer list repeat its first item, instead of varying it."""

    call: Call
    path: Path
    items: list[Any]
    is_repeating: bool = False

    def resized(self, length: int, *, skipped: int = 0) -> Call:
        """Return the call with `length` items. A rival leaves out the first `skipped`, so that it has other items."""
        items = list(self.items)
        for distance in range(len(items), skipped + length):
            items.append(items[0] if self.is_repeating else _nth_item(items[0], distance))
        return self.call.replaced(self.path, items[skipped : skipped + length])


class Behaviour(NamedTuple):
    """What a call with a list of some length did. `has_effect` means that it changed data, and did not raise."""

    branches: Hashable
    has_effect: bool


Try = Callable[[Call, int], Behaviour | None]
"""Runs a call whose list has the given length. Returns None if the call is invalid, or too expensive."""


def races_for_limits(call: Call, trial: Trial, usual: Behaviour, try_call: Try) -> Iterator[tuple[Call, Call]]:
    """Try other lengths of a call's lists, and yield pairs of calls that each just fit a limit.

    `trial` and `usual` come from the run of the unchanged call.
    """
    for path, items in islice(_lists_in(call.payload), MAX_VARIED):
        lengths = _lengths_to_try(len(items), trial)
        if not lengths:
            continue
        argument = ListArgument(call, path, items)
        # Invented items are of no use if they have to exist already, such as the products in an order.
        longer = try_call(argument.resized(len(items) + 1), len(items) + 1)
        if longer is None or (usual.has_effect and not longer.has_effect):
            argument = argument._replace(is_repeating=True)
        if longest := _longest_that_fits(argument, lengths, usual, try_call):
            yield argument.resized(longest), argument.resized(longest, skipped=longest)


def _lists_in(value: Any, path: Path = ()) -> Iterator[tuple[Path, list[Any]]]:
    if isinstance(value, list) and value:
        yield path, value
        yield from _lists_in(value[0], (*path, 0))
    elif isinstance(value, dict) and REFERENCE not in value:
        for key, item in value.items():
            yield from _lists_in(item, (*path, key))


def _lengths_to_try(length: int, trial: Trial) -> list[int]:
    """Return the compared numbers, each with the next. One of the two is beyond a limit, whether it uses > or >=."""
    # The runs record the values of variables, but not that of `len(items)`, so any comparison may be about the length.
    compared = [*compared_with(length, trial), *compared_values(trial)]
    numbers = [int(value) for value in compared if not isinstance(value, str) and length < value <= MAX_LENGTH]
    return [number + step for number in list(dict.fromkeys(numbers))[:MAX_NUMBERS] for step in (0, 1)]


def _longest_that_fits(argument: ListArgument, lengths: list[int], usual: Behaviour, try_call: Try) -> int | None:
    """Return the greatest length that has an effect, and beyond which the function takes other branches."""
    behaviours = {len(argument.items): usual}
    for length in lengths:
        if behaviour := try_call(argument.resized(length), length):
            behaviours[length] = behaviour
    for shorter, longer in reversed(list(pairwise(sorted(behaviours)))):
        if behaviours[shorter].has_effect and behaviours[shorter].branches != behaviours[longer].branches:
            return _bisect(argument, shorter, longer, behaviours[shorter], try_call)
    return None


def _bisect(argument: ListArgument, fitting: int, too_long: int, wanted: Behaviour, try_call: Try) -> int:
    while too_long - fitting > 1:
        middle = (fitting + too_long) // 2
        if try_call(argument.resized(middle), middle) == wanted:
            fitting = middle
        else:
            too_long = middle
    return fitting


def _nth_item(item: Any, distance: int) -> Any:
    """Return another item of the same form for each distance. In a record, the first field is usually the key."""
    holder = Call.of("", item)
    for path, leaf in leaves(item):
        if type(leaf) in (int, float):
            return holder.replaced(path, leaf + distance).payload
        if type(leaf) is str:
            return holder.replaced(path, _nth_text(leaf, distance)).payload
    return item


def _nth_text(text: str, distance: int) -> str:
    """Count on from a text's date, its last number, or else its first letter: `a`, `b`, ... `z`, `ba`, `bb`."""
    if day := _DATE.match(text):
        with suppress(ValueError, OverflowError):  # it only looks like a date
            later = date.fromisoformat(day[0]) + timedelta(days=distance)
            return later.isoformat() + text[day.end() :]
    if number := _LAST_NUMBER.search(text):
        digits = str(int(number[0]) + distance).zfill(len(number[0]))
        return text[: number.start()] + digits + text[number.end() :]
    position = max(0, ascii_lowercase.find(text[:1].lower())) + distance
    letters = ""
    while position:
        position, letter = divmod(position, len(ascii_lowercase))
        letters = ascii_lowercase[letter] + letters
    if text[:1].isupper():
        letters = letters.upper()
    return letters + text[1:]
