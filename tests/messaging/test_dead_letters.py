"""The dead letter store: saving, eviction and unusable files."""

from __future__ import annotations

import logging
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from palm.errors import BadRequest
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore, default_folder
from tests.released.stored.test_first_release import LETTER
from tests.released.trees import PREVIOUS, released

__all__ = ["released"]  # a fixture

ROUTE = ["a.split", {"even": ["b.f"], "odd": ["c.g", "d.h"]}, "e.join"]


def letter(sequence: int, payload: bytes = b"x") -> DeadLetter:
    return DeadLetter(sequence, payload, ROUTE, "three died")


def test_letters_round_trip(tmp_path: Path) -> None:
    """Another store on the same file reads them, oldest first. Only the owner can read the file."""
    DeadLetterStore(str(tmp_path / "new"), "palm").save("me", 3, [letter(5, bytes(range(256))), letter(7)])
    store = DeadLetterStore(str(tmp_path / "new"), "palm")
    first, second = store.all()
    assert first.letter == letter(5, bytes(range(256))) and second.letter == letter(7)
    assert (first.client, first.job, first.namespace) == ("me", 3, "palm") and first.at_s > 1e9
    assert store.get([second.id]) == [second] and store.path.stat().st_mode & 0o077 == 0


def test_removed_ids_are_not_reused(tmp_path: Path) -> None:
    """A replay must remove only the letters that it read, and not newer ones."""
    store = DeadLetterStore(str(tmp_path), "palm")
    store.save("me", 1, [letter(0)])
    [old] = store.all()
    assert store.remove([old.id, 99]) == 1 and store.all() == []
    store.save("me", 1, [letter(1)])
    assert store.all()[0].id > old.id
    with pytest.raises(BadRequest, match=f"no dead letter {old.id} in namespace 'palm'"):
        store.get([old.id])


def test_oldest_letters_are_evicted(tmp_path: Path) -> None:
    """Both the number of letters and their total size are limited."""
    few = DeadLetterStore(str(tmp_path / "few"), "palm", max_letters=3)
    few.save("me", 1, [letter(n) for n in range(10)])
    assert [stored.letter.sequence for stored in few.all()] == [7, 8, 9]
    small = DeadLetterStore(str(tmp_path / "small"), "palm", max_bytes=250)
    for n in range(4):
        small.save("me", 1, [letter(n, bytes(100))])
    assert [stored.letter.sequence for stored in small.all()] == [2, 3]


def test_namespaces_do_not_see_each_other(tmp_path: Path) -> None:
    """Several clusters share one file."""
    stored, two = DeadLetterStore(str(tmp_path), "one"), DeadLetterStore(str(tmp_path), "two")
    stored.save("me", 1, [letter(0)])
    assert two.all() == [] and two.remove([stored.all()[0].id]) == 0 and len(stored.all()) == 1


def test_a_store_that_cannot_be_written_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The job continues, and the warning gives the count and the path."""
    (tmp_path / "file").write_text("in the way")
    with caplog.at_level(logging.WARNING, "palm.client"):
        store = DeadLetterStore(str(tmp_path / "file"), "palm")
        store.save("me", 1, [letter(0)])
        assert store.all() == []
    assert "1 dead letters could not be saved in" in caplog.text


def test_only_readers_wait_for_the_disk(tmp_path: Path) -> None:
    """Letters are saved from the heartbeat thread, so saving must return while the file is locked."""
    store = DeadLetterStore(str(tmp_path), "palm")
    store.save("me", 1, [letter(0)])
    assert len(store.all()) == 1
    with closing(sqlite3.connect(store.path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        store.save("me", 1, [letter(1)])
        store.save("me", 1, [letter(2)])
        other.rollback()
    assert [stored.letter.sequence for stored in store.all()] == [0, 1, 2]


def test_invalid_file_is_reported(tmp_path: Path) -> None:
    """The error gives the path and the fix."""
    store = DeadLetterStore(str(tmp_path), "palm")
    store.path.write_text("this is no database, however long it is" * 100)
    with pytest.raises(BadRequest, match="--dlq"):
        store.all()


def test_an_empty_file_holds_no_letters(tmp_path: Path) -> None:
    """SQLite creates the file before the first write, and a full disk leaves it empty."""
    store = DeadLetterStore(str(tmp_path), "palm")
    store.path.touch()
    assert (store.all(), store.remove([1])) == ([], 0)
    store.save("client", 1, [letter(1)])
    assert [stored.letter for stored in store.all()] == [letter(1)]


def test_default_folder_follows_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The order is PALM_DLQ, XDG_STATE_HOME, ~/.local/state."""
    monkeypatch.setenv("PALM_DLQ", "named")
    assert default_folder() == "named"
    monkeypatch.delenv("PALM_DLQ")
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    assert default_folder() == "state/palm"
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", "mine")
    assert default_folder() == "mine/.local/state/palm"


def test_listing_skips_payloads_and_purging_shrinks_the_file(tmp_path: Path) -> None:
    """The listing still gives each payload's size."""
    letters = DeadLetterStore(str(tmp_path), "palm")
    letters.save("client", 1, [letter(number, bytes(1_000_000)) for number in range(8)])
    headings = letters.all_without_payloads()
    assert [(stored.payload_bytes, stored.letter.payload) for stored in headings] == [(1_000_000, b"")] * 8
    assert letters.remove([stored.id for stored in headings[1:]]) == 7
    assert letters.path.stat().st_size < 2_000_000
    assert letters.all()[0].letter == letter(0, bytes(1_000_000))


def test_read_only_file_without_the_column_headers_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DeadLetterStore(str(tmp_path), "palm")
    with closing(sqlite3.connect(store.path)) as file:
        file.executescript(LETTER)
    with monkeypatch.context() as read_only:  # the file's mode would not stop root
        read_only.setattr(store, "_open", lambda: sqlite3.connect(f"file:{store.path}?mode=ro", uri=True))
        [stored] = store.all()
    assert (stored.id, stored.letter.payload, stored.headers) == (7, b"bad", {})
    assert store.remove([7]) == 1 and store.all() == []


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_previous_release_shares_an_upgraded_file(tmp_path: Path, released: str) -> None:
    store = DeadLetterStore(str(tmp_path), "palm")
    with closing(sqlite3.connect(store.path)) as file:
        file.executescript(LETTER)
    store.save("me", 3, [letter(5)])
    assert len(store.all()) == 2
    program = (
        "import sys; from palm.messaging.dead_letters.file_store import DeadLetterStore; "
        "store = DeadLetterStore(sys.argv[1], 'palm'); store.save('old', 1, [one.letter for one in store.all()])"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path], cwd=Path(released).parent, check=True)
    assert [(stored.letter.sequence, stored.headers) for stored in store.all()] == [(4, {}), (5, {})] * 2


def test_removing_letters_one_by_one_rewrites_each_only_a_few_times(tmp_path: Path) -> None:
    """The gateway removes them like this. A payload leaves the file at once, although the file shrinks later."""
    letters = DeadLetterStore(str(tmp_path), "palm")
    letters.save("client", 1, [letter(number, b"secret %d;" % number * 2_000) for number in range(64)])
    sizes = set()
    for stored in letters.all():
        letters.remove([stored.id])
        sizes.add(letters.path.stat().st_size)
        assert stored.letter.payload[:20] not in letters.path.read_bytes()
    assert sum(sizes) < 3 * max(sizes) and min(sizes) < 20_000
