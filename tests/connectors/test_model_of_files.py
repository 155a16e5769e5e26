"""A state machine that reads a folder across restarts, while its files are added, extended, touched and removed.

Each record is read once and in order. Only a change to a record that has been read stops the job.
"""

from __future__ import annotations

import gzip
import json
import os
import tempfile
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from palm import Files
from palm.connectors import file_source
from palm.errors import JobChanged
from tests.support.examples import scaled
from tests.support.rare_states import reach

SIZE = st.integers(0, 7)


class Folder(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(file_source, "BATCH_RECORDS", 2)
        self.files = Files(Path(self.folder.name, "*"))
        self.contents: dict[str, list[int]] = {}
        self.numbers, self.clock = count(), count(1_000_000_000)
        self.position = None
        self.read_count = 0
        self.resumed: set[str] = set()

    @initialize(suffix=st.sampled_from(["jsonl", "csv", "jsonl.gz"]), size=st.integers(3, 9))
    def begin(self, suffix: str, size: int) -> None:
        self.suffix = suffix
        self.add_file(size)

    @property
    def current(self) -> str:
        """The file that the position points into. The ones before it are finished."""
        return self.position["file"] if self.position else min(self.contents)

    def save(self, name: str, numbers: list[int]) -> None:
        """Write a file while the job is stopped."""
        self.files.close()
        lines = [json.dumps({"n": f"#{number}"}) for number in numbers]
        if self.suffix == "csv":
            lines = ["n", *(f"#{number}" for number in numbers)]
        content = "".join(f"{line}\n" for line in lines).encode()
        path, now = Path(self.folder.name, name), next(self.clock)
        path.write_bytes(gzip.compress(content, mtime=0) if name.endswith(".gz") else content)
        os.utime(path, (now, now))

    def extend(self, name: str, size: int) -> None:
        self.contents.setdefault(name, []).extend(next(self.numbers) for _ in range(size))
        self.save(name, self.contents[name])

    @rule(size=SIZE)
    def add_file(self, size: int) -> None:
        self.extend(f"{len(self.contents):03}.{self.suffix}", size)

    @rule(size=SIZE)
    def extend_last_file(self, size: int) -> None:
        self.extend(max(self.contents), size)

    @rule(restarts=st.lists(st.booleans(), max_size=2))
    def read_on_and_touch_the_file(self, restarts: list[bool]) -> None:
        self.extend_last_file(5)
        self.read(restarts, is_committed=True)
        if self.current in self.resumed:
            reach("a file changes after it was resumed")
        self.extend(self.current, 0)

    @rule()
    def read_on_and_remove_a_finished_file(self) -> None:
        self.add_file(3)
        self.read([False] * 3, is_committed=True)
        if (first := min(Path(self.folder.name).iterdir())).name < self.current:
            reach("a finished file is removed")
            self.files.close()
            first.unlink()

    @precondition(lambda self: self.position and self.position["records"])
    @rule(pick=SIZE)
    def change_a_record_that_was_read_and_undo_that(self, pick: int) -> None:
        reach("a record changes after it was read")
        changed = [*self.contents[self.current]]
        changed[pick % self.position["records"]] += 1
        self.save(self.current, changed)
        with pytest.raises(JobChanged):
            self.files.read(self.position)
        self.extend(self.current, 0)

    @rule(restarts=st.lists(st.booleans(), min_size=1, max_size=3), is_committed=st.sampled_from([True, True, False]))
    def read(self, restarts: list[bool], is_committed: bool) -> None:
        """Read some batches. If they are not committed, the next read starts from the same position again."""
        committed = self.position, self.read_count
        for restart in restarts:
            if restart:
                self.files.close()
                self.resumed |= {self.current} if self.position and not self.position["is_at_end"] else set()
            self.read_batch()
        if not is_committed:
            self.position, self.read_count = committed

    def read_batch(self) -> bool:
        if (batch := self.files.read(self.position)) is None:
            assert self.read_count == sum(map(len, self.contents.values())), "records were skipped"
            return False
        for payload in batch.payloads:
            assert json.loads(payload) == {"n": f"#{self.read_count}"}
            self.read_count += 1
        self.position = json.loads(json.dumps(batch.position))
        return True

    def teardown(self) -> None:
        with self.folder:
            try:
                while self.contents and self.read_batch():
                    pass
            finally:
                self.files.close()
                self.patch.undo()


TestFolder = Folder.TestCase
TestFolder.settings = settings(
    max_examples=scaled(100), stateful_step_count=15, suppress_health_check=list(HealthCheck)
)
TestFolder.pytestmark = [
    pytest.mark.reaches(
        "a file changes after it was resumed", "a finished file is removed", "a record changes after it was read"
    )
]
