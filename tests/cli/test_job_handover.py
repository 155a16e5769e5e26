"""A signal that stops `palm job --name` leaves the job to its standby at once."""

from __future__ import annotations

import signal
from contextlib import closing
from pathlib import Path

import pytest

from palm import NamedJobs
from palm.journal.urls import open_journal
from tests.support.cluster import START_S, Cluster, wait_until


@pytest.mark.parametrize(
    ("numbers", "exit_code"),
    [([signal.SIGINT], 130), ([signal.SIGTERM], -signal.SIGTERM), ([signal.SIGTERM] * 2, -signal.SIGTERM)],
    ids=["ctrl-c", "sigterm", "sigterm twice"],
)
def test_signal_marks_the_job_as_stopped(letters: Cluster, tmp_path: Path, numbers: list[int], exit_code: int) -> None:
    """A standby takes a stopped job at its next poll, and waits 15 seconds for any other."""
    (tmp_path / "in").write_text("0\n")
    url = f"sqlite:///{tmp_path}/journal.db"
    with closing(open_journal(url)) as journal:
        jobs = NamedJobs(journal)
        assert not jobs.list()
        options = ["--name", "a", "--in", str(tmp_path / "in"), "--journal", url, "--standby", "--wait", "600"]
        owner = letters.start("job", "absent.work", *options)
        wait_until(lambda: bool(jobs.list()), START_S, lambda: owner.output)
        for number in numbers:
            owner.process.send_signal(number)
        assert owner.wait() == exit_code
        assert [(job.state, job.error) for job in jobs.list()] == [("stopped", "interrupted")]
    assert "repeat the command to continue" in owner.output and "Traceback" not in owner.output
