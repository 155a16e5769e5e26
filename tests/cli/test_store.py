"""`palm store` on a real cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count, islice

import pytest

from palm import Client
from palm.cli.main import main
from tests.support import store_servers
from tests.support.cluster import Cluster, cluster, wait_until


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve("--name", "kv", script=f"{store_servers.__file__}:Plain")
        yield real_cluster


def test_store_operations(served: Cluster, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """Only values go to stdout. A missing key gives one line on stderr and exit code 1."""

    def store(*argv: str) -> tuple[int, bytes]:
        return main(["store", "kv", *argv, "--etcd", served.endpoint]), capfdbinary.readouterr().out

    assert store("set", "one", "a") == (0, b"a\n")
    assert store("get", "a") == (0, b"one")
    appended = served.palm("store", "kv", "append", "-", "a", stdin=b" two")
    assert (appended.returncode, appended.stdout) == (0, b"7\n")
    assert store("get", "a", "--json") == (0, b'{"text": "one two"}\n')
    assert store("set", "x", "k", "--session", "s") == (0, b"k\n")
    assert store("put", "-1", "-5 degrees") == (0, b"")
    assert store("get", "-1") == (0, b"-5 degrees") and store("delete", "-1") == (0, b"")
    assert store("list") == (0, b"a\ns/k\n")
    assert store("list", "--json", "s/") == (0, b'["s/k"]\n')
    assert store("drop", "--session", "s") == (0, b"1\n")
    assert store("delete", "a") == (0, b"")
    missing = served.palm("store", "kv", "get", "a")
    assert (missing.returncode, missing.stdout) == (1, b"")
    assert missing.stderr == b"palm store: the store of kv has no key 'a'\n"


def test_atomic_operations_and_expiry(served: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    """A conditional write that changes nothing gives exit code 1."""

    def store(*argv: str) -> tuple[int, str]:
        return main(["store", "kv", *argv, "--etcd", served.endpoint]), capsys.readouterr().out

    assert [store("increment", "n"), store("increment", "n", "-5", "--json")] == [(0, "1\n"), (0, '{"value": -4}\n')]
    assert [store("put-if-absent", "lock", "ann"), store("put-if-absent", "lock", "bob")] == [(0, ""), (1, "")]
    assert store("compare-and-set", "lock", "bob", "cy", "--json") == (1, '{"written": false}\n')
    assert store("put", "k", "v", "--session-ttl", "1") == (2, "")
    with Client(served.endpoint) as client:
        changes = client.store("kv").watch(after=client.store("kv").now(), timeout=60)
        assert store("compare-and-set", "lock", "ann", "cy", "--ttl", "0.01") == (0, "")
        assert store("put", "k", "v", "--session", "t", "--session-ttl", "0.01") == (0, "")
        seen = {(change.kind, change.key, change.value) for change in islice(changes, 4)}
    assert seen == {("set", "lock", b"cy"), ("delete", "lock", b""), ("set", "t/k", b"v"), ("drop", "t/", b"")}
    assert store("delete", "n") == (0, "")


def test_watch_prints_changes_as_they_happen(served: Cluster) -> None:
    """The command prints one line per change, and exits after `--count` changes."""
    watch = served.start("store", "kv", "watch", "w", "--count", "2", "--json")
    numbers = count()

    def has_ended() -> bool:
        assert main(["store", "kv", "set", f"{next(numbers)}", "w", "--etcd", served.endpoint]) == 0
        return watch.process.poll() is not None

    wait_until(has_ended, 60, lambda: watch.output, every_s=0.2)
    assert watch.wait() == 0
    first, second = (json.loads(line) for line in watch.output.splitlines())
    assert (first["kind"], first["key"], int(second["text"])) == ("set", "w", int(first["text"]) + 1)


def test_mistakes_are_one_line_with_a_fix(served: Cluster) -> None:
    """The mistakes are an overlong key, an unknown server and an invalid operation."""
    long = served.palm("store", "kv", "get", "k" * 600)
    assert long.returncode == 1 and b"exceeds 512" in long.stderr and long.stderr.count(b"\n") == 1
    nobody = served.palm("store", "kw", "list", "--wait", "1", "--timeout", "3")
    assert nobody.returncode == 1 and b"did you mean 'kv'?" in nobody.stderr
    assert served.palm("store", "kv", "drop").returncode == 2


def test_last_instance_warns_that_its_keys_will_be_lost(served: Cluster) -> None:
    """There is no warning for an empty store."""

    def stopped(*, keys: int) -> str:
        one = served.serve("--name", "short", script=f"{store_servers.__file__}:Plain")
        for number in range(keys):
            assert main(["store", "short", "put", str(number), "a value", "--etcd", served.endpoint]) == 0
        one.interrupt()
        assert one.wait() == 0
        return one.output

    assert "is lost with its last instance" not in stopped(keys=0)
    assert "the store of 'short' is lost with its last instance" in stopped(keys=2)
