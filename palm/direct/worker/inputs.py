"""Opens the input files of an attempt, and checks that they are the ones that the client has listed."""

from __future__ import annotations

from collections import deque
from contextlib import ExitStack, contextmanager
from math import ceil
from typing import Hashable, Iterator

import msgspec

from palm.connectors.files.formats.conventions import Survey, SurveyNeeded
from palm.connectors.files.formats.csv_rows import CsvRows, FileDecisions
from palm.connectors.files.formats.headers import FileHeader
from palm.connectors.files.formats.portable import Conclusions
from palm.connectors.files.storage.locations import FileInfo, without_secrets
from palm.direct.messages import Answer, SplitRequest
from palm.direct.splits import FileRange, has_version
from palm.direct.worker.block_size import BlockSize
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.group_check import GroupCheck
from palm.direct.worker.problems import Step
from palm.direct.worker.ranges import RangeReader, Rows
from palm.direct.worker.small_files import SmallFiles, content_key
from palm.direct.worker.worker import BucketAnswers, Worker
from palm.errors import JobChanged
from palm.named_jobs.job_types import JobTypes


class SplitInput:
    """The ranges of one split. Raises Forbidden if the worker may not read them.

    It adds to `answer` what it has concluded about a CSV file, or the survey that it needs.
    """

    def __init__(
        self,
        worker: Worker,
        access: FileAccess,
        request: SplitRequest,
        types: JobTypes,
        step: Step,
        answer: Answer,
        known: BucketAnswers,
    ) -> None:
        self._worker = worker
        self._access = access
        self._request = request
        self._types = types
        self._step = step
        self._answer = answer
        self._unchecked: FileRange | None = None
        """The range that is being read. Its file must be checked again afterwards."""
        self._running_checks = deque[GroupCheck]()
        step.begin(f"{without_secrets(request.url)} cannot be opened", "checking")
        known.is_directory.update(request.known_directories)
        self._location = access.locate_source(request.url, worker.cache, known.is_directory)
        self._small_files = SmallFiles(worker, access, request, self._location, known)

    def start_downloads(self) -> None:
        """Begin to download the first small files for `blocks`, without waiting for them."""
        self._small_files.start()

    def blocks(self, block_size: BlockSize, *, as_columns: bool) -> Iterator[Rows]:
        """Yield the rows of all ranges, and call `finish` afterwards. See `RangeReader.blocks`."""
        for index, file_range in enumerate(self._request.split.ranges):
            download = self._small_files.take(index, block_size.max_files_ahead())
            confirmed = download.value if download and download.is_fresh else None
            with ExitStack() as stack:
                try:
                    source = stack.enter_context(self.open(file_range, confirmed))
                    source.check_header()
                except SurveyNeeded as needed:
                    self._answer.needed_survey = needed.survey
                    yield Rows.placeholder(file_range, file_range.start)
                    return
                except JobChanged:
                    if index == 0:
                        raise
                    # Keep the rows of the earlier files. The next attempt begins with this one, and reports it.
                    yield Rows.placeholder(file_range, file_range.start)
                    return
                if isinstance(source.reader, CsvRows):
                    source.reader.may_survey = not self._shares_surveys(file_range)
                self._add_header(source.header)
                self._unchecked = file_range
                for rows in source.blocks(as_columns=as_columns, block_size=block_size):
                    self._answer.needed_survey = source.needed_survey
                    yield rows
                    self._step.begin(self._subject_for(file_range), "reading")  # the caller has been writing
                if download and download.is_fresh:
                    self._unchecked = None
                    self._check_in_background(file_range)
                self._check_unchanged()

    def finish(self) -> None:
        """Call this once the answer has its rest. Raises JobChanged if a partly read file has changed."""
        self._check_unchanged()
        self._finish_checks(keep=0)
        self._small_files.release(self._answer.rest)

    def _check_in_background(self, file_range: FileRange) -> None:
        """Check that a small file was complete. Waiting for each answer would take longer than reading the file."""
        if not self._location.has_growing_files:
            return
        if not (self._running_checks and self._running_checks[-1].add(file_range)):
            self._running_checks.append(GroupCheck(self._location, file_range, self._small_files.group_files))
            self._finish_checks(keep=self._location.max_requests)

    def _finish_checks(self, keep: int) -> None:
        """Wait for each check that is followed by those of at least `keep` files."""
        later_files = sum(len(check.ranges) for check in self._running_checks)
        while self._running_checks:
            later_files -= len(self._running_checks[0].ranges)
            if later_files < keep:
                return
            check = self._running_checks.popleft()
            for file_range in check.ranges:
                self._check_version(file_range, check)

    def _add_header(self, header: FileHeader | None) -> None:
        headers = self._answer.headers
        if header is not None and (not headers or headers[-1].columns != header.columns):
            headers.append(header)

    def _check_unchanged(self) -> None:
        """Raise JobChanged if the last file has changed while it was being read."""
        if self._unchecked is not None:
            self._check_version(self._unchecked)
            self._unchecked = None

    def survey(self, survey: Survey) -> None:
        """Make a pass through the file of a split that has one range."""
        [file_range] = self._request.split.ranges
        with self.open(file_range) as source:
            assert isinstance(source.reader, CsvRows), "no other reader asks for a survey"
            source.reader.survey(survey)

    @contextmanager
    def open(self, file_range: FileRange, confirmed: FileInfo | None = None) -> Iterator[RangeReader]:
        """Open a range. `confirmed` describes its file, if a download has just shown that it is the listed one."""
        request = self._request
        self._step.begin(self._subject_for(file_range), "checking")
        self._access.check_name(request.url, self._location, file_range.file)
        info = confirmed or self._check_version(file_range)
        self._step.begin(self._subject_for(file_range), "reading")
        self._location.expect(content_key(self._access, request, file_range), info, self._expected_stop(file_range))
        key = self._key_for(file_range)
        decisions = self._worker.decisions.get(key) or FileDecisions()
        request.conclusions.add_to(decisions)
        with ExitStack() as stack:
            source = RangeReader(self._location, file_range, info.size or 0, request, self._types, stack, decisions)
            if isinstance(source.reader, CsvRows):
                stack.callback(self._keep_decisions, key, decisions)
            yield source

    def _expected_stop(self, file_range: FileRange) -> int:
        """Return about how far this attempt will read. One that cuts pieces off a range does not read the rest."""
        request = self._request
        if not request.piece_bytes or request.survey is not None:
            return file_range.stop_offset
        pieces = ceil(file_range.size_bytes / request.piece_bytes)
        return file_range.start.offset + file_range.size_bytes * min(request.max_pieces, pieces) // pieces

    def _shares_surveys(self, file_range: FileRange) -> bool:
        """Whether other workers may have pieces of this file, so that the client has one of them survey it."""
        return len(self._request.split.ranges) == 1 and not file_range.is_whole_file

    def _keep_decisions(self, key: Hashable, decisions: FileDecisions) -> None:
        self._worker.remember(key, decisions)
        if len(self._request.split.ranges) == 1:
            self._answer.conclusions = Conclusions.of(decisions)

    def _key_for(self, file_range: FileRange) -> Hashable:
        """Identify a file together with all that affects how it is read."""
        request = self._request
        parts = request.url, file_range.name, file_range.version, request.options, request.functions
        return self._access.scope, msgspec.msgpack.encode(parts)

    def _subject_for(self, file_range: FileRange) -> str:
        return f"{file_range.file} in {self._location.url} cannot be read"

    def _check_version(self, file_range: FileRange, started: GroupCheck | None = None) -> FileInfo:
        self._step.begin(self._subject_for(file_range), "checking")
        answers = started.result() if started else {}
        info = answers[file_range.file] if file_range.file in answers else self._location.file_info(file_range.file)
        if info is not None and has_version(info, file_range.version):
            return info
        seen = "no" if info is None else "another"
        raise JobChanged(
            f"the worker sees {seen} file {file_range.file} in {self._location.url}: use a disk or bucket that it "
            "shares with the client"
        )
