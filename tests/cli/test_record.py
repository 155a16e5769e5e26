"""With `--record`, production servers and clients append their activity to one file, which `palm calibrate` reads."""

from __future__ import annotations

from pathlib import Path

import msgspec

from palm.lab.calibrate import calibrate
from palm.wire.recording import RecordLine, delays, read
from tests.support.cluster import LETTERS, cluster, palm

COUNT = 120


def test_servers_and_clients_append_to_one_recording(tmp_path: Path) -> None:
    """Each process writes a header, every message is recorded by the server that handled it, and frames appear at both
    ends.
    """
    recording = tmp_path / "run.jsonl"
    lines = b"".join(b"line %d\n" % number for number in range(COUNT))
    with cluster() as real_cluster:
        first = real_cluster.serve("--record", str(recording))
        second = real_cluster.serve("--record", str(recording))
        completed = real_cluster.palm("job", "letters.step", "--record", str(recording), stdin=lines)
        assert completed.returncode == 0 and completed.stdout.count(b"\n") == COUNT, completed.stderr
        for running in (first, second):
            running.interrupt()
            assert running.wait() == 0
    with open(recording, "rb") as written:
        processes = read({recording.name: written})
    assert sorted(one.server for one in processes) == ["", "letters", "letters"]
    [client] = [one for one in processes if not one.server]
    lines = msgspec.json.Decoder(RecordLine).decode_lines(recording.read_bytes())
    own = [line for line in lines if line.process == client.name]
    assert sum(one.size for line in own for one in line.taken) == COUNT
    assert sorted(number for line in own for one in line.given for number in one.sequences) == list(range(COUNT))
    assert all(local and took > 0 for local, took in delays(processes)) and list(delays(processes))
    found = calibrate(processes)
    assert len(found.servers["letters"].service.samples) == COUNT
    assert found.servers["letters"].service.measured_quantile(0.5) >= 10_000_000  # the function sleeps for 10 ms


def test_unwritable_recording_fails_at_startup(tmp_path: Path) -> None:
    """The error names the file."""
    nowhere = str(tmp_path / "none" / "run.jsonl")
    refused = palm("run", LETTERS, "--etcd", "127.0.0.1:1", "--record", nowhere)
    assert refused.returncode == 2
    assert (
        refused.stderr.decode()
        .strip()
        .endswith(f"cannot record to {nowhere}: No such file or directory (choose a writable file)")
    )


def test_recording_is_not_appended_to_other_files(tmp_path: Path) -> None:
    """A mistyped name must leave the existing file unchanged."""
    notes = tmp_path / "notes.txt"
    notes.write_bytes(b"one\n")
    refused = palm("job", "letters.echo", "--in", str(notes), "--record", str(notes), "--etcd", "127.0.0.1:1")
    assert (refused.returncode, notes.read_bytes()) == (1, b"one\n")
    assert f"cannot record to {notes}: the file exists and is not a recording" in refused.stderr.decode()
