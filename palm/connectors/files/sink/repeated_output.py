"""Deletes the files of an interrupted write that its repetition does not overwrite.

A rejected output `X` is written as its halves `Xa` and `Xb`. Releases differ in the values that they reject for
Parquet, so one may have written `X` and the next its halves, or the reverse. Keeping both would duplicate the rows.
"""

from __future__ import annotations

import re
from typing import Callable, Mapping

_COMMIT_ID = re.compile(r"[0-9]{12}[ab]*$")
"""Matches the ids that the outbox gives. Among the ids of a user's sink, "2a" is not a half of "2"."""


class RepeatedOutput:
    """The files that a sink had before it repeated a write. `ids` has the id of each file's output, by its name."""

    def __init__(self, ids: Mapping[str, str], remove: Callable[[list[str]], None]) -> None:
        self._ids = {name: id for name, id in ids.items() if _COMMIT_ID.search(id)}
        self._remove = remove

    def on_rejected(self, id: str) -> None:
        """Delete the output's own files. Its results stay in the outbox until its halves have been written."""
        self._remove_matches(re.compile(re.escape(id)))

    def on_written(self, id: str) -> None:
        """Delete the files of the output's halves, at any depth."""
        self._remove_matches(re.compile(re.escape(id) + "[ab]+"))
        # A user's sink may choose its own ids, so a file that has been written again must not pass for a half.
        self._ids = {name: own_id for name, own_id in self._ids.items() if own_id != id}

    def _remove_matches(self, pattern: re.Pattern[str]) -> None:
        names = [name for name, id in self._ids.items() if pattern.fullmatch(id)]
        if names:
            self._remove(names)
        for name in names:
            del self._ids[name]
