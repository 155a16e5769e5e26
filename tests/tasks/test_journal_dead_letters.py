"""Dead letters go to a journal that the user has named, and those in files stay readable."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from palm import Client, DeadLettered
from palm.client.connection import dead_letters_in
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.dead_letters.journal_store import FILE_ID_OFFSET, JournalDeadLetterStore
from palm.wire.metadata import encode_metadata
from tests.support.cluster import cluster


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("PALM_DLQ", str(tmp_path / "letters"))
    return os.environ["PALM_DLQ"]


def letter(payload: bytes) -> DeadLetter:
    return DeadLetter(0, payload, ["letters.shout"], "it died\0")


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_journal_keeps_the_newest_letters_of_each_namespace(kind: str, folder: str, tmp_path: Path, request) -> None:
    url = str(tmp_path / "j.db") if kind == "sqlite" else request.getfixturevalue("postgres_url")
    store, other = (
        JournalDeadLetterStore(url, folder, "palm", max_letters=2),
        JournalDeadLetterStore(url, folder, "other"),
    )
    other.save("me", 1, [letter(b"theirs")])
    store.save("me", 1, [letter(b"a"), letter(b"\xff\0"), letter(b"c")], lambda _: encode_metadata({"a": "\0"}))
    other.save("me", 1, [letter(b"later")])
    first, second = store.all()
    assert [stored.headers for stored in [first, *other.all()]] == [{"a": "\0"}, {}, {}]
    assert (first.letter.payload, first.letter.route, second.payload_bytes) == (b"\xff\0", ["letters.shout"], 1)
    before = store.version()
    assert store.remove([first.id, other.all_without_payloads()[0].id]) == 1 and store.get([second.id]) == [second]
    assert store.version() != before and not os.path.exists(folder)


def test_letter_goes_to_the_file_if_the_journal_cannot_be_written(folder: str, tmp_path: Path) -> None:
    JournalDeadLetterStore(str(tmp_path), folder, "palm").save("me", 1, [letter(b"a")])  # a directory is not a database
    assert [stored.letter.payload for stored in DeadLetterStore(folder, "palm").all()] == [b"a"]


def test_directory_given_to_the_client_takes_precedence(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PALM_JOURNAL", "journal.db")
    assert type(dead_letters_in(None, "palm")) is JournalDeadLetterStore
    assert type(dead_letters_in(folder, "palm")) is DeadLetterStore and dead_letters_in("", "palm") is None


def test_dlq_lists_and_replays_letters_from_the_journal_and_an_older_file(folder: str, tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    DeadLetterStore(folder, "palm").save("me", 1, [letter(b"old")])
    with cluster() as real_cluster:
        for _ in range(4):
            real_cluster.serve()
        with Client(real_cluster.endpoint, journal=journal) as client, pytest.raises(DeadLettered):
            client.call("letters.die", b"new")
        assert len(DeadLetterStore(folder, "palm").all()) == 1
        listed = json.loads(
            real_cluster.palm("dlq", "replay", str(FILE_ID_OFFSET + 1), "--json", "--journal", journal).stdout
        )
    assert listed["results"] == [{"text": "OLD"}]
    assert [(stored.id, stored.letter.payload) for stored in JournalDeadLetterStore(journal, folder, "palm").all()] == [
        (1, b"new")
    ]
