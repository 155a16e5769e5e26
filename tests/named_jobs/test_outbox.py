"""Tests of the outbox that do not need a job."""

import pytest

from palm.journal.urls import open_journal
from palm.named_jobs.outbox import _without_zeroing


@pytest.mark.parametrize(("setting", "inside", "after"), [("ON", 2, 1), ("OFF", 0, 0), ("FAST", 2, 2)])
def test_sqlite_zeroes_other_deleted_rows_as_before(tmp_path, setting, inside, after):
    journal = open_journal(str(tmp_path / "journal.db"))
    with journal.transaction() as tx:
        tx.execute(f"PRAGMA secure_delete = {setting}")
        with pytest.raises(ZeroDivisionError), _without_zeroing(tx):
            assert tx.execute("PRAGMA secure_delete") == [(inside,)]
            raise ZeroDivisionError
        assert tx.execute("PRAGMA secure_delete") == [(after,)]
    journal.close()
