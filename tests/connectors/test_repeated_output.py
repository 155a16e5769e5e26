"""A repeated write deletes only the files that hold its own rows."""

import pytest

from palm.connectors.files.sink.repeated_output import RepeatedOutput


@pytest.mark.parametrize(("id", "halves"), [("000000000002", ["a", "ba"]), ("2", []), ("dat", [])])
def test_only_an_id_from_the_outbox_has_halves(id, halves):
    removed = []
    files = RepeatedOutput({suffix: id + suffix for suffix in ("", "a", "ba", "c")}, removed.extend)

    files.on_written(id)

    assert removed == halves
