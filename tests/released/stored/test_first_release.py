"""Data written by release 0.1.0 opens without loss. The data here is in that release's formats, record by record."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import lmdb

from palm.messaging.dead_letters.file_store import FILE, DeadLetter, DeadLetterStore
from palm.net.recording import Tape
from palm.wire.metadata import encode_metadata
from palm.wire.recording import read
from tests.support.cluster import cluster

GUESTS = str(Path(__file__).parents[3] / "examples" / "store" / "guests.py")

STORE = {
    b"c86b99e46b9cc7e9b67bc/1797571159215/1/": (
        b"\x1a#\n\x1f\n\x1486b99e46b9cc7e9b67bc\x10\xaf\xc9\xdc\xbc\xa84\x18\x01 \x03"
    ),
    b"kdesk/k": b"\n\x12\n\x06desk/k\x1a\x06a note \x03",
    b"kguest/97c7a665-1-000000": b"\n \n\x17guest/97c7a665-1-000000\x1a\x03Ada \x01",
    b"khello w\xc3\xb6rld": b"\n\x1a\n\x0chello w\xc3\xb6rld\x1a\x08greeting \x02",
    b"m": b'"\x12\x08\xa7\xc9\xdc\xbc\xa84\x12\t\x08\xa7\xc9\xdc\xbc\xa84\x10\x03',
    b"name": b"disk-8d319e441f7ed1be41646ddc",
    b"s86b99e46b9cc7e9b67bc/1797571159215/1/\x00\x00\x00\x00\x00\x00\x00\x00": (
        b"\x124\n\x1f\n\x1486b99e46b9cc7e9b67bc\x10\xaf\xc9\xdc\xbc\xa84\x18\x01"
        b"\x1a\x11\x1a\x06desk/k(\x030\xa7\xc9\xdc\xbc\xa84"
    ),
}
"""Keys and values, each client's last write, and the replica's name."""

LETTER = """
CREATE TABLE letter (
    id INTEGER PRIMARY KEY AUTOINCREMENT, at REAL NOT NULL, namespace TEXT NOT NULL, client TEXT NOT NULL,
    job INTEGER NOT NULL, sequence INTEGER NOT NULL, route TEXT NOT NULL, evidence TEXT NOT NULL, payload BLOB NOT NULL
);
INSERT INTO letter VALUES
(7, 1797556314.5, 'palm', 'aee70df5a86bccb42536', 1, 4, '["poison.eat"]', 'three died', X'626164');
"""

RECORDING = b"""\
{"process":"7.63@b0","palm":"record/1","server":"guests","host":"one","machine":"b0","cores":2}
{"process":"7.63@b0","came":[[21,"97c7a665036f7e019acb","9208ab2b25fc8fbf61e5",86,1142706487]],"used":[[20,30,0,0]]}
{"process":"7.63@b0","sent":[[51,"9208ab2b25fc8fbf61e5","97c7a665036f7e019acb",95,9]],"handled":[[22,"sign",30,8,4]]}
"""


def test_store_on_disk_is_served_with_all_its_keys(tmp_path: Path) -> None:
    """This includes session keys, and new writes also work."""
    directory = tmp_path / "store" / "guests" / "0"
    directory.mkdir(parents=True)
    with closing(lmdb.open(str(directory))) as disk, disk.begin(write=True) as writing:
        for key, value in STORE.items():
            writing.put(key, value)
    with cluster() as deployment:
        deployment.serve("--db", str(tmp_path), script=GUESTS)

        def store(*words: str) -> str:
            return deployment.palm("store", "guests", *words).stdout.decode()

        assert store("list").splitlines() == ["desk/k", "guest/97c7a665-1-000000", "hello wörld"]
        assert [store("get", key) for key in ("guest/97c7a665-1-000000", "hello wörld")] == ["Ada", "greeting"]
        assert store("get", "k", "--session", "desk") == "a note"
        assert store("set", "later", "new") == "new\n" and store("get", "new") == "later"


def test_dead_letters_are_listed_and_can_be_added_to(tmp_path: Path) -> None:
    """Letters keep their ids, which `palm dlq replay` takes."""
    with closing(sqlite3.connect(tmp_path / FILE)) as file:
        file.executescript(LETTER)
    letters = DeadLetterStore(str(tmp_path), "palm")
    letters.save("client", 2, [DeadLetter(0, b"new", ["a.f"], "four died")], lambda _: encode_metadata({"user": "ann"}))
    old, new = letters.all()
    assert (old.id, old.client, old.job, old.at_s) == (7, "aee70df5a86bccb42536", 1, 1797556314.5)
    assert old.letter == DeadLetter(4, b"bad", ["poison.eat"], "three died")
    assert (new.id, new.letter.payload) == (8, b"new")
    assert (old.headers, new.headers) == ({}, {"user": "ann"})


def test_recording_is_read_and_appended_to(tmp_path: Path) -> None:
    """Processes of both releases may write into one file."""
    path = tmp_path / "run.jsonl"
    path.write_bytes(RECORDING)
    Tape(str(path), server="later").close()
    old, new = read({"run.jsonl": [path.read_bytes()]})
    assert (old.server, old.host, old.cores, new.server) == ("guests", "one", 2, "later")
    assert [(one.function, one.duration_ns, one.cpu_ns, one.cpu_wait_ns) for one in old.handled] == [("sign", 30, 8, 4)]
    assert [one.size for one in (*old.received, *old.sent)] == [86, 95] and old.usage[0].cpu_ns == 30
