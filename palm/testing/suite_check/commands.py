"""Builds the command that checks one test again, with the options of the run that found something in it.

Any option may carry settings, such as `--ds`, `-c` or one that a conftest adds. So all are kept, except the few that
would skip the test or overwrite the run's results.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

SETTINGS_VARIABLE = "DJANGO_SETTINGS_MODULE"

_DROPPED_FLAG = re.compile(r"-[qv]+|--(lf|last-failed|sw|stepwise|pyargs|palm-(check|check-all|steps|accept-all))")
_DROPPED_WITH_VALUE = re.compile(
    r"-k|--(palm-accept|palm-check-budget|junit-?xml|testrunner|splits|group|shard-id|num-shards)"
)
_PASSWORD_IN_URL = re.compile(r"(://[^/:@]*:)[^/]+(?=@)")


def kept_options(arguments: Sequence[str], tests: Sequence[str]) -> list[str]:
    """Return a run's options. `tests` are the paths or labels among its `arguments`."""
    remaining = list(arguments)
    for test in tests:
        places = [index for index, word in enumerate(remaining) if word == test]
        # In `pytest shop --cov shop`, the same word is also an option's value.
        certain = [index for index in places if index == 0 or not remaining[index - 1].startswith("-")]
        if places:
            del remaining[(certain or places)[-1]]
    kept = []
    while remaining:
        word = remaining.pop(0)
        has_verbosity = word == "-v" and "".join(remaining[:1]).isdigit()  # Django's option takes a number
        if _DROPPED_WITH_VALUE.fullmatch(word) or has_verbosity:
            del remaining[:1]
        elif not (word == "--" or _DROPPED_FLAG.fullmatch(word) or _DROPPED_WITH_VALUE.fullmatch(word.split("=")[0])):
            kept.append(_PASSWORD_IN_URL.sub(r"\1PASSWORD", word))  # a report usually ends up in a CI log
    return kept


def was_run_as_module(package: str) -> bool:
    """Whether the command was `python -m PACKAGE`, which makes the working directory importable."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    return spec is not None and spec.name == f"{package}.__main__"
