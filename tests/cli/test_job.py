"""`palm job` against a real cluster."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.process.palm_command import command, environment
from tests.support import forked
from tests.support.cluster import Cluster, cluster, palm

NUMBERS = b"".join(b"%d\n" % number for number in range(10))
SHOP = """
import palm

class Shop(palm.RegisteredServer):
    def price(self, order: dict) -> int:
        return 7

    def line(self, line: str) -> str:
        return line

    def fail(self, line: str) -> str:
        raise ValueError(line)
"""


def piped(letters: Cluster, route: str, start=subprocess.Popen) -> subprocess.Popen[bytes]:
    """Start `palm job ROUTE` with pipes for its streams, by default in a new interpreter, whose shutdown uses them."""
    argv = command("job", route, "--etcd", letters.endpoint)
    pipe = subprocess.PIPE
    return start(argv, env=environment(), stdin=pipe, stdout=pipe, stderr=pipe)


def test_job_reads_and_writes_files(letters: Cluster, tmp_path: Path) -> None:
    """Each input line is a message, whatever its line ending. Each result is a line, and the ledger comes last."""
    (tmp_path / "in").write_bytes(b"alpha\n\nbeta\r\nlast line without an end")
    files = ("--in", str(tmp_path / "in"), "--out", str(tmp_path / "out"))
    completed = letters.palm("job", "letters.shout", *files, "--ordered")
    assert (completed.returncode, completed.stdout) == (0, b"")
    assert (tmp_path / "out").read_bytes() == b"ALPHA\n\nBETA\nLAST LINE WITHOUT AN END\n"
    assert b"sent 4  delivered 4  failed 0" in completed.stderr


def test_job_reads_stdin_and_writes_stdout(letters: Cluster) -> None:
    completed = letters.palm("job", "letters.odd,letters.echo", "--ordered", stdin=b"2\n4\n6")
    assert (completed.returncode, completed.stdout) == (0, b"2\n4\n6\n")


def test_results_stream_while_stdin_is_open(letters: Cluster) -> None:
    """Each typed line is answered before the next one is typed."""
    with piped(letters, "letters.shout", forked.Popen) as job:
        assert job.stdin is not None and job.stdout is not None
        for word in (b"one", b"two"):
            job.stdin.write(word + b"\n")
            job.stdin.flush()
            assert job.stdout.readline() == word.upper() + b"\n"
        job.stdin.close()
        assert job.wait(30) == 0


def test_failed_messages_are_reported_and_the_job_continues(letters: Cluster) -> None:
    """With the default `--errors yield`, stderr names each failed line, and the exit code is 1."""
    completed = letters.palm("job", "letters.odd", "--ordered", stdin=NUMBERS)
    stderr = completed.stderr.decode()
    assert (completed.returncode, completed.stdout) == (1, b"0\n2\n4\n6\n8\n")
    assert stderr.count("letters.odd raised ValueError") == 5
    assert "palm job: line 10: letters.odd raised ValueError: 9 is odd" in stderr
    assert "sent 10  delivered 5  failed 5  expired 0  dead lettered 0  in flight 0" in stderr


def test_errors_skip_only_counts_failures(letters: Cluster) -> None:
    completed = letters.palm("job", "letters.odd", "--errors", "skip", "--ordered", stdin=NUMBERS)
    assert (completed.returncode, completed.stdout, completed.stderr.count(b"\n")) == (1, b"0\n2\n4\n6\n8\n", 1)


def test_errors_raise_stops_at_the_first_failure(letters: Cluster) -> None:
    """One line names the failure, and the ledger accounts for the rest."""
    completed = letters.palm("job", "letters.odd", "--errors", "raise", "--ordered", stdin=NUMBERS)
    stderr = completed.stderr.decode()
    assert (completed.returncode, completed.stdout, stderr.count("\n")) == (1, b"0\n", 2)
    assert "1 is odd" in stderr


def test_json_prints_one_object(letters: Cluster) -> None:
    """Without `--out`, the object holds the ledger, failures and results."""
    completed = letters.palm("job", "letters.odd", "--ordered", "--json", stdin=b"2\n3\n")
    value = json.loads(completed.stdout)
    assert value["ledger"] == {
        "sent": 2, "delivered": 1, "failed": 1, "expired": 0, "dead_lettered": 0, "in_flight": 0,
    }  # fmt: skip
    assert value["results"] == [{"text": "2"}]
    assert [(failure["line"], failure["error"]) for failure in value["failures"]] == [(2, "HandlerFailed")]
    assert (value["route"], value["messages"]) == (["letters.odd"], 2)


def test_json_omits_results_when_out_is_given(letters: Cluster, tmp_path: Path) -> None:
    completed = letters.palm("job", "letters.echo", "--json", "--out", str(tmp_path / "out"), stdin=b"a\n")
    assert "results" not in json.loads(completed.stdout)
    assert (tmp_path / "out").read_bytes() == b"a\n"


def test_unreadable_input_file_exits_with_2() -> None:
    """The one-line error comes before the registry is contacted."""
    completed = palm("job", "letters.echo", "--in", "no-such-file")
    assert (completed.returncode, completed.stderr) == (2, b"palm job: no-such-file: No such file or directory\n")


@pytest.mark.parametrize("name", ["in", "another name"])
def test_output_file_cannot_be_the_input_file(name: str, tmp_path: Path) -> None:
    """The input stays unchanged, even if it is named through a hard link."""
    source = tmp_path / "in"
    source.write_bytes(b"one\n")
    (tmp_path / "another name").hardlink_to(source)
    completed = palm("job", "letters.echo", "--in", str(source), "--out", str(tmp_path / name))
    assert (completed.returncode, source.read_bytes()) == (2, b"one\n")
    assert b"is also an input file and would be overwritten: choose another" in completed.stderr


def test_old_output_is_kept_until_there_are_new_results(letters: Cluster, tmp_path: Path) -> None:
    """A typo in a server's name must not destroy earlier results."""
    out = tmp_path / "out"
    out.write_bytes(b"of yesterday, and longer\n")
    assert letters.palm("job", "leters.echo", "--wait", "1", "--out", str(out), stdin=b"one\n").returncode == 1
    assert out.read_bytes() == b"of yesterday, and longer\n"
    assert letters.palm("job", "letters.echo", "--out", str(out), stdin=b"one\n").returncode == 0
    assert out.read_bytes() == b"one\n"


def test_overlong_line_fails_and_the_job_continues(letters: Cluster) -> None:
    """The line counts in the ledger, and later lines keep their numbers."""
    long = b"2" * (MAX_PAYLOAD_BYTES + 1)
    completed = letters.palm("job", "letters.odd", "--ordered", stdin=b"2\n" + long + b"\n4\n5\n")
    assert (completed.returncode, completed.stdout) == (1, b"2\n4\n")
    assert b"palm job: line 2 is longer than 33554432 bytes and was not sent: split it\n" in completed.stderr
    assert b"palm job: line 4: letters.odd raised ValueError: 5 is odd" in completed.stderr
    assert b"sent 4  delivered 2  failed 2" in completed.stderr


def test_full_disk_fails_the_job_with_one_line(letters: Cluster) -> None:
    completed = letters.palm("job", "letters.echo", "--out", "/dev/full", stdin=b"one\n")
    assert (completed.returncode, completed.stderr.count(b"\n")) == (1, 2)
    assert b"palm job: /dev/full: No space left on device" in completed.stderr


@pytest.mark.long
def test_closed_stdout_ends_the_job_quietly(letters: Cluster) -> None:
    """`palm job ... | head` prints no traceback."""
    with piped(letters, "letters.echo") as job:
        assert job.stdin is not None and job.stdout is not None and job.stderr is not None
        job.stdin.write(b"one\n")
        job.stdin.flush()
        assert job.stdout.readline() == b"one\n"
        job.stdout.close()
        job.stdin.write(b"two\n")
        job.stdin.close()
        stderr = job.stderr.read()
        assert job.wait(30) == 1
    assert b"Traceback" not in stderr and b"Exception" not in stderr, stderr


def test_ctrl_c_ends_the_job_and_prints_the_ledger(letters: Cluster) -> None:
    """The ledger counts cancelled messages separately. There is no traceback, although the source is still reading
    stdin.
    """
    with piped(letters, "letters.doze") as job:
        assert job.stdin is not None and job.stdout is not None and job.stderr is not None
        job.stdin.write(b"60\n0\n")  # the second result shows that the first line has been sent
        job.stdin.flush()
        assert job.stdout.readline() == b"0\n"
        job.send_signal(signal.SIGINT)
        assert job.wait(30) == 130
        stderr = job.stderr.read().decode()
    assert "sent 2  delivered 1  failed 1 (1 of them cancelled)" in stderr and stderr.count("\n") == 1, stderr


def test_rows_of_a_csv_file_get_one_hint_that_they_need_a_name(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    for name in "orders.csv", "ORDERS.TSV", "orders.txt":
        (tmp_path / name).write_text("item,count\nrope,2\nnail,3\n")
    with cluster() as made:
        made.serve(script=str(tmp_path / "shop.py"))

        def hints(function: str, name: str, *options: str) -> int:
            return made.palm("job", f"shop.{function}", "--in", str(tmp_path / name), *options).stderr.count(b"--name")

        assert [hints("price", "orders.csv", "--errors", mode) for mode in ("yield", "raise", "skip")] == [1, 1, 1]
        assert hints("price", "ORDERS.TSV", "--json") == 1
        assert [hints("price", "orders.txt"), hints("line", "orders.csv"), hints("fail", "orders.csv")] == [0, 0, 0]
