"""The facts about a job's input that all of its readers share, in the client and in the workers of a direct job."""

from __future__ import annotations

from typing import Literal

import msgspec

from palm.connectors.files.formats.headers import FileHeader
from palm.connectors.files.storage.table_folders import Snapshot

Survey = Literal["quoting", "spellings", "separators", "first header"]
"""A fact that takes extra reading: an attribute of a file's `FileDecisions`, or of the job's `Conventions`."""


class SurveyNeeded(Exception):
    """The next rows need a survey that their reader may not make. The reader is then unusable."""

    def __init__(self, survey: Survey) -> None:
        super().__init__(survey)
        self.survey = survey


def leave_to_client(survey: Survey) -> None:
    """Hand a survey of other files back to the client, because a worker knows only the files of its split."""
    raise SurveyNeeded(survey)


class Conventions(msgspec.Struct):
    """The conclusions from a job's files so far. Readers add to them.

    A file that release 0.16.0 has begun is read to its end without any, which gives the records of that release. The
    job's checksum of its rows, and the ends of its chunks, depend on them.

    Attributes:
        types: For a function that takes tables, the type of each CSV column: `int64`, `double` or `string`. It is None
            in a job that 0.16.0 began, whose columns stay text.
        separators: The decimal separators that files with semicolons have shown.
        has_all_separators: Whether this run has searched the job's files for those.
        first_header: The header of the job's first file, once it is known.
        snapshots: The versions of the Delta tables. A worker gets only the files of its split.
        may_mix_encodings: Whether 0.16.0 began the job. That release read a UTF-8 file as such in spite of `encoding`.
    """

    types: dict[str, str] | None = {}
    separators: set[str] = set()
    has_all_separators: bool = False
    first_header: FileHeader | None = None
    snapshots: list[Snapshot] = []
    may_mix_encodings: bool = False
