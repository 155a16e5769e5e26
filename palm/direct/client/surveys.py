"""Lets one worker survey a large CSV file for all.

An ambiguous cell such as 1.250 takes a pass through the whole file. A worker that meets one in a piece of a file hands
the piece back. The client holds the file's pieces until one worker has made the pass, and then sends its conclusions
with each. They are not stored, because the user may change the options between runs.
"""

from __future__ import annotations

from palm.connectors.files.formats.conventions import Survey
from palm.connectors.files.formats.portable import Conclusions
from palm.direct.messages import Answer
from palm.direct.splits import InputSplit

_FileKey = tuple[bytes, str]


class Surveys:
    """The surveys of one run. Only a split with one range can be a piece of a large file."""

    def __init__(self) -> None:
        self._conclusions: dict[_FileKey, Conclusions] = {}
        self._needed: dict[_FileKey, Survey] = {}
        self._running: set[_FileKey] = set()

    def must_wait(self, split: InputSplit) -> bool:
        return _file_of(split) in self._running

    def conclusions_for(self, split: InputSplit) -> Conclusions:
        return self._conclusions.get(_file_of(split), Conclusions())

    def begin(self, split: InputSplit) -> Survey | None:
        """Return the survey that the split's worker must make, if any. The caller must pass the split to `end`."""
        file = _file_of(split)
        survey = self._needed.pop(file, None)
        if survey is not None:
            self._running.add(file)
        return survey

    def end(self, split: InputSplit) -> None:
        self._running.discard(_file_of(split))

    def add_answer(self, split: InputSplit, answer: Answer) -> None:
        file = _file_of(split)
        known = self.conclusions_for(split)
        if answer.conclusions is not None:
            known = self._conclusions[file] = known.combined_with(answer.conclusions)
        if answer.needed_survey in ("quoting", "spellings") and file not in self._running:
            self._needed[file] = answer.needed_survey
        if file in self._needed and known.has(self._needed[file]):
            del self._needed[file]


def _file_of(split: InputSplit) -> _FileKey:
    if len(split.ranges) != 1:
        return b"", ""
    return split.ranges[0].name, split.ranges[0].version
