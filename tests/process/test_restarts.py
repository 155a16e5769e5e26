"""Rolling restarts, recycling and reloading, on real processes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import repeat, takewhile
from pathlib import Path

import psutil
import pytest

from palm import Client, PalmError
from palm.process.launch import own_launch
from palm.process.options import ServerOptions
from palm.process.reload import _changes, watched_files
from tests.support.cluster import Cluster, Running, cluster, palm, wait_gone, wait_until
from tests.support.forking_cluster import children_of, forking_cluster

SERVER = """
import asyncio, os, signal, threading, time, palm

class App(palm.RegisteredServer):
    def __init__(self):
        self.leaked = []
        {init}

    def version(self, message):
        time.sleep(0.02)
        return b"{version}"

    @palm.function(at_most_once=True)
    async def export(self, path):
        open(path, "w").close()
        while os.path.exists(path):
            await asyncio.sleep(0.02)
        return os.environ["GREETING"].encode()

    @palm.function(at_most_once=True)
    def charge(self, message):
        time.sleep(0.02)
        return message

    def leak(self, message):
        self.leaked.append(b"x" * (200 << 20))
        return b""

    def _leak_when_told(self):
        while not os.path.exists(f"{{__file__}}.{{os.getpid()}}"):
            time.sleep(0.02)
        self.leak(b"")
"""


def write_server(folder: Path, version: str, init: str = "") -> str:
    folder.mkdir(exist_ok=True)
    (folder / "server.py").write_text(SERVER.format(version=version, init=init))
    return str(folder / "server.py")


def switch(link: Path, target: str) -> None:
    link.with_name("next").symlink_to(target)
    os.replace(link.with_name("next"), link)


@pytest.fixture(scope="module")
def registry() -> Iterator[Cluster]:
    with cluster() as made:
        yield made


@pytest.fixture
def made(registry: Cluster) -> Iterator[Cluster]:
    """The shared registry, with processes that end with the test. Tests differ in their server's name."""
    with forking_cluster(registry.endpoint) as own:
        yield own


@pytest.fixture
def unforked(registry: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster on the shared registry, whose workers are new interpreters instead of forks."""
    own = Cluster(tmp_path_factory.mktemp("logs"), registry.endpoint)
    yield own
    own.end()


@pytest.fixture
def client(registry: Cluster) -> Iterator[Client]:
    with Client(registry.endpoint) as opened:
        yield opened


def has_become_supervisor(pid: int) -> bool:
    try:
        return "palm.process.takeover" in psutil.Process(pid).cmdline()
    except psutil.ZombieProcess:  # while another thread calls exec, the main thread is briefly a zombie
        return False


def pids(client: Client, server: str) -> set[int]:
    return {one.pid for one in client.instances() if one.server == server}


@contextmanager
def never_without_instance(client: Client, server: str) -> Iterator[list[bytes]]:
    """Call the server throughout the block. Every call must succeed, and an instance must always be serving."""
    answers: list[bytes] = []
    problems: list[object] = []
    done = threading.Event()

    def call() -> None:
        try:
            while not done.is_set():
                answers.append(client.call(f"{server}.version", b""))
                assert any(one.server == server and not one.draining for one in client.instances()), "a gap"
        except Exception as error:  # reported below
            problems.append(error)

    caller = threading.Thread(target=call)
    caller.start()
    try:
        yield answers
    finally:
        done.set()
        caller.join()
    assert answers and not problems


def stop_cleanly(running: Running) -> None:
    children = psutil.Process(running.pid).children(recursive=True)
    running.process.send_signal(signal.SIGTERM)
    assert running.wait() == 0, running.output
    wait_gone(children)


def test_restart_follows_a_symlink_and_stops_at_broken_code(
    made: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Broken code leaves both old workers serving. Good code replaces both, with no gap and with the store intact."""
    write_server(tmp_path / "old", "old")
    write_server(tmp_path / "broken", "broken", init="{}['weights']")
    write_server(tmp_path / "new", "new")
    current = tmp_path / "current"
    current.symlink_to("old")
    monkeypatch.chdir(current)
    monkeypatch.setenv("PWD", str(current))
    running = made.start("run", "server.py", "--name", "linked", "--workers", "2")
    running.wait_for("serves at", times=2)
    client.store("linked").put("colour", b"red")
    before = pids(client, "linked")

    with never_without_instance(client, "linked") as answers:
        switch(current, "broken")
        failed = made.palm("restart", "linked")
        assert failed.returncode == 1 and b"KeyError: 'weights'" in failed.stderr
        assert pids(client, "linked") == before
        switch(current, "new")
        done = made.palm("restart", "linked", "--json")

    assert done.returncode == 0, done.stderr
    replacements = {one["replacement"] for one in json.loads(done.stdout)}
    assert replacements == {one.peer for one in client.instances() if one.server == "linked"} and len(replacements) == 2
    assert answers[0] == b"old" and set(client.map([b""] * 6, "linked.version")) == {b"new"}
    assert client.store("linked").get("colour") == b"red"
    stop_cleanly(running)


def test_restart_of_a_plain_run_keeps_its_pid_and_its_store_on_disk(
    unforked: Cluster, client: Client, tmp_path: Path
) -> None:
    """The old code ends as usual, with its files flushed. After a full stop, the store opens from the right replica."""
    diary = tmp_path / "diary"
    file = write_server(tmp_path, "old", init=f"self.diary = open({str(diary)!r}, 'w'); self.diary.write('buffered')")
    arguments = ("--name", "plain", "--db", str(tmp_path / "db"))
    running = unforked.serve(*arguments, script=file)
    client.store("plain").put("colour", b"red")
    write_server(tmp_path, "new")

    with never_without_instance(client, "plain"):
        assert unforked.palm("restart", "plain").returncode == 0

    wait_until(lambda: has_become_supervisor(running.pid), 30, lambda: running.output)
    assert pids(client, "plain") == {child.pid for child in psutil.Process(running.pid).children()}
    assert client.call("plain.version", b"") == b"new" and diary.read_text() == "buffered"
    stop_cleanly(running)
    unforked.serve(*arguments, script=file)
    assert client.store("plain", timeout=20).get("colour") == b"red"


@pytest.mark.parametrize("workers", [(), pytest.param(("--workers", "2"), marks=pytest.mark.long)])
def test_restarts_go_on_while_old_workers_finish_their_messages(
    unforked: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: tuple[str, ...]
) -> None:
    """The second restart replaces a worker whose predecessor is still busy, and which outlasts that one."""
    monkeypatch.setenv("GREETING", "hello")
    name, markers = f"lingering{len(workers)}", [tmp_path / "first", tmp_path / "second"]
    # The default limit is shortened, so that the messages outlast it.
    file = Path(write_server(tmp_path, "one"))
    file.write_text(f"import palm.cli.run; palm.cli.run.DEFAULT_DRAIN_S = 0.2{file.read_text()}")
    running = unforked.serve("--name", name, *workers, script=str(file))
    wait_until(lambda: len(pids(client, name)) == (2 if workers else 1), 30, lambda: running.output)
    with ThreadPoolExecutor() as threads:
        exports = []
        for marker in markers:
            exports.append(threads.submit(client.call, f"{name}.export", bytes(marker), timeout=120))
            wait_until(marker.exists, 30, lambda: running.output)
            restarted = unforked.palm("restart", name, "--timeout", "10", "--json")
            assert restarted.returncode == 0, restarted.stderr
            assert sum(entry["is_draining"] for entry in json.loads(restarted.stdout)) == 1
            assert restarted.stderr.count(b"is still finishing its work") == len(exports)
        if not workers:  # the busy process supervises its successors
            [crashed] = {one.pid for one in client.instances() if one.server == name and not one.draining}
            os.kill(crashed, signal.SIGKILL)
            running.wait_for("a new one starts in")
            assert client.call(f"{name}.version", b"", timeout=60) == b"one"
        markers[0].unlink()
        assert exports[0].result() == b"hello"
        if not workers:
            wait_until(lambda: has_become_supervisor(running.pid), 30, lambda: running.output)
        markers[1].unlink()
        assert exports[1].result() == b"hello"
    assert "gave up" not in running.output
    stop_cleanly(running)


def test_sigterm_limits_the_drain_of_a_restarted_worker(unforked: Cluster, client: Client, tmp_path: Path) -> None:
    marker, file = tmp_path / "running", Path(write_server(tmp_path, "one"))
    file.write_text(f"import palm.cli.run; palm.cli.run.DEFAULT_DRAIN_S = 0.2{file.read_text()}")
    running = unforked.serve("--name", "stopped", script=str(file))
    with ThreadPoolExecutor() as threads:
        export = threads.submit(client.call, "stopped.export", bytes(marker), timeout=30)
        wait_until(marker.exists, 30, lambda: running.output)
        assert b"is still finishing its work" in unforked.palm("restart", "stopped", "--timeout", "8").stderr
        running.process.send_signal(signal.SIGTERM)
        running.wait_for("gave up draining after 0.2 s")
        running.wait()
        assert isinstance(export.exception(), PalmError)


def test_restart_keeps_to_an_explicit_drain(made: Cluster, client: Client, tmp_path: Path) -> None:
    marker = tmp_path / "running"
    running = made.serve("--name", "hurried", "--workers", "1", "--drain", "0.2", script=write_server(tmp_path, "one"))
    with ThreadPoolExecutor() as threads:
        export = threads.submit(client.call, "hurried.export", bytes(marker), timeout=60)
        wait_until(marker.exists, 30, lambda: running.output)
        assert made.palm("restart", "hurried").returncode == 0
        assert isinstance(export.exception(), PalmError)
    running.wait_for("gave up draining after 0.2 s")


@pytest.mark.long
def test_restart_reaches_separate_commands_and_can_be_repeated(made: Cluster, client: Client, tmp_path: Path) -> None:
    """Two `palm run`s stand for two machines. The second restart is done by the supervisors that the first one left."""
    file = write_server(tmp_path, "first")
    commands = [made.serve("--name", "spread", script=file) for _ in range(2)]
    client.store("spread").put("colour", b"red")
    for version in ("second", "third"):
        write_server(tmp_path, version)
        with never_without_instance(client, "spread"):
            assert made.palm("restart", "spread").returncode == 0
        assert set(client.map([b""] * 6, "spread.version")) == {version.encode()}
    assert client.store("spread").get("colour") == b"red"
    for running in commands:
        stop_cleanly(running)


@pytest.mark.long
def test_restart_gives_up_on_a_worker_that_does_not_start_in_time(
    made: Cluster, client: Client, tmp_path: Path
) -> None:
    """The stuck worker is stopped, and the old process serves on."""
    running = made.serve("--name", "stuck", script=write_server(tmp_path, "old"))
    write_server(tmp_path, "new", init="time.sleep(600)")
    failed = made.palm("restart", "stuck", "--timeout", "1")
    assert failed.returncode == 1 and b"did not start within 1 s" in failed.stderr
    assert client.call("stuck.version", b"") == b"old" and not children_of(running.pid)
    stop_cleanly(running)


def test_restart_refuses_a_fixed_port(made: Cluster, tmp_path: Path) -> None:
    """Two processes cannot listen on it, so the error says what to do instead."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    made.serve("--name", "fixed", "--port", port, script=write_server(tmp_path, "old"))
    refused = made.palm("restart", "fixed")
    assert refused.returncode == 1 and b"fixed port" in refused.stderr and b"palm drain fixed" in refused.stderr


@pytest.mark.long
@pytest.mark.parametrize("together", [False, True])
def test_draining_every_worker_keeps_the_store(made: Cluster, client: Client, tmp_path: Path, together: bool) -> None:
    """The last replica stays until a new worker, which is slow to start, has taken the store over."""
    name = f"drained{together}"
    running = made.start("run", write_server(tmp_path, "old"), "--name", name, "--workers", "2")
    running.wait_for("serves at", times=2)
    client.store(name).put("colour", b"red")
    write_server(tmp_path, "new", init="time.sleep(2)")
    for peer in [""] if together else [one.peer for one in client.instances() if one.server == name]:
        assert all(one.left for one in client.drain(name, instance=peer))
    assert client.store(name).get("colour") == b"red" and client.call(f"{name}.version", b"") == b"new"
    stop_cleanly(running)


def test_worker_is_recycled_at_its_message_limit(made: Cluster, client: Client, tmp_path: Path) -> None:
    """An idle worker stays. One that has reached the limit is replaced with no gap, and the store survives."""
    running = made.serve("--name", "counted", "--max-messages", "20", script=write_server(tmp_path, "one"))
    client.store("counted").put("colour", b"red")
    first = pids(client, "counted")
    assert len(list(client.map([b""] * 19, "counted.version"))) == 19 and "replacing" not in running.output
    with never_without_instance(client, "counted"):
        wait_until(lambda: not first & pids(client, "counted"), 60, lambda: running.output)
    assert "(--max-messages 20)" in running.output and client.store("counted").get("colour") == b"red"
    stop_cleanly(running)


@pytest.mark.parametrize("is_stopped", [False, pytest.param(True, marks=pytest.mark.long)])
def test_recycled_worker_finishes_a_message_that_outlasts_the_drain_unless_stopped(
    made: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stopped: bool
) -> None:
    """Workers get the environment of the original command, too."""
    monkeypatch.setenv("GREETING", "hello")
    name, marker = f"patient{is_stopped}", tmp_path / "running"
    running = made.serve("--name", name, "--max-messages", "2", "--drain", "0.2", script=write_server(tmp_path, "one"))
    with ThreadPoolExecutor() as threads:
        export = threads.submit(client.call, f"{name}.export", bytes(marker), timeout=30)
        wait_until(marker.exists, 30, lambda: running.output)
        list(client.map([b""] * 2, f"{name}.version"))
        running.wait_for("drains: 1 in flight")
        with pytest.raises(TimeoutError):
            export.result(1.5)
        assert "gave up" not in running.output
        if is_stopped:
            running.process.send_signal(signal.SIGTERM)
            assert running.wait() == 1 and isinstance(export.exception(), PalmError)
        else:
            marker.unlink()
            assert export.result() == b"hello"


@pytest.mark.long
def test_worker_without_a_replacement_keeps_serving_and_keeps_its_store(
    made: Cluster, client: Client, tmp_path: Path
) -> None:
    """Recycling is tried again. `palm drain` does not drop the only replica of the store, but SIGTERM does."""
    running = made.serve("--name", "alone", "--max-messages", "1", script=write_server(tmp_path, "old"))
    client.store("alone").put("colour", b"red")
    write_server(tmp_path, "broken", init="{}['weights']")
    client.call("alone.version", b"")
    running.wait_for("was not replaced", times=2)
    client.drain("alone", timeout=1)
    running.wait_for("is not draining")
    assert client.call("alone.version", b"") == b"old" and client.store("alone").get("colour") == b"red"
    stop_cleanly(running)


@pytest.mark.long
def test_last_instance_without_stored_data_drains_even_if_it_is_not_replaced(
    made: Cluster, client: Client, tmp_path: Path
) -> None:
    running = made.serve("--name", "empty", "--workers", "1", script=write_server(tmp_path, "old"))
    write_server(tmp_path, "broken", init="{}['weights']")
    assert all(one.left for one in client.drain("empty"))
    running.wait_for("empty drains")
    running.wait_for("was not replaced")  # the supervisor prints this, so the two lines may come in either order


@pytest.mark.long
def test_workers_are_recycled_one_at_a_time_at_their_memory_limit(
    made: Cluster, client: Client, tmp_path: Path
) -> None:
    """Both exceed the limit at once, and there are never more than three processes."""
    file = write_server(tmp_path, "one", init="threading.Thread(target=self._leak_when_told, daemon=True).start()")
    running = made.start("run", file, "--name", "leaky", "--workers", "2", "--max-memory", "200M")
    running.wait_for("serves at", times=2)
    first, counts = pids(client, "leaky"), set[int]()
    for pid in first:
        Path(f"{file}.{pid}").touch()

    def are_replaced() -> bool:
        counts.add(len(children_of(running.pid)))
        return not first & pids(client, "leaky")

    wait_until(are_replaced, 60, lambda: running.output)
    assert max(counts) == 3 and "(--max-memory 200M)" in running.output


def test_reload_survives_a_broken_edit(made: Cluster, client: Client, tmp_path: Path) -> None:
    """The old code serves while the file has a syntax error, and the next edit is picked up."""
    running = made.serve("--name", "edited", "--reload", script=write_server(tmp_path, "old"))
    write_server(tmp_path, "broken", init="(")
    assert "SyntaxError" in running.wait_for("was not replaced")
    assert client.call("edited.version", b"") == b"old"
    write_server(tmp_path, "new")
    running.wait_for("is drained")
    assert client.call("edited.version", b"") == b"new"
    stop_cleanly(running)


@pytest.mark.long
def test_reload_on_a_fixed_port_stops_the_old_worker_first(made: Cluster, client: Client, tmp_path: Path) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    running = made.serve("--name", "ported", "--reload", "--port", port, script=write_server(tmp_path, "old"))
    write_server(tmp_path, "new")
    output = running.wait_for("serves at", times=2)
    assert output.index("is drained") < output.rindex("serves at") and client.call("ported.version", b"") == b"new"


@pytest.mark.parametrize("suffix", [".py", ".js", ".mjs", ".cjs", ".jar"])
def test_reload_notices_only_source_files(tmp_path: Path, suffix: str) -> None:
    """The watcher reports the first changed path in alphabetical order, which would be one of the ignored files."""
    ignored = [f"{folder}/a{suffix}" for folder in (".hidden", "node_modules", "site-packages")]
    paths, stop = [tmp_path / name for name in (*ignored, "a.txt", f"z/z{suffix}")], threading.Event()
    for path in paths:
        path.parent.mkdir(exist_ok=True)

    def edit() -> None:
        while not stop.wait(0.25):  # the watcher may miss the first round
            for path in paths:
                path.write_text("edited")

    with ThreadPoolExecutor() as threads:
        threads.submit(edit)
        try:
            assert next(_changes(watched_files(str(tmp_path), []), stop)) == str(paths[-1])
        finally:
            stop.set()


EDITS_BESIDE_AN_UNREADABLE_FOLDER = """
import asyncio, os, pathlib, watchfiles
from palm.process.reload import watch_for_changes, watched_files

async def main():
    if os.geteuid() == 0:  # root can read every folder
        os.chown(".", 65534, -1)
        os.seteuid(65534)
    for name in "a", "database", "z":
        os.mkdir(name, 0 if name == "database" else 0o700)
    seen = set()
    with watch_for_changes(watched_files(os.getcwd(), []), seen.add):
        for name in "server.py", "a/server.py", "z/server.py", "new/server.py":
            path = pathlib.Path(name).absolute()
            path.parent.mkdir(exist_ok=True)
            while str(path) not in seen:
                path.write_text("edited")
                await asyncio.sleep(0.25)

asyncio.run(main())
"""


@pytest.mark.parametrize("polls", ["false", "true"])
def test_reload_notices_changes_beside_an_unreadable_folder(polls: str, monkeypatch) -> None:
    monkeypatch.setenv("WATCHFILES_FORCE_POLLING", polls)
    with tempfile.TemporaryDirectory() as folder:  # another user cannot reach `tmp_path`
        subprocess.run([sys.executable, "-c", EDITS_BESIDE_AN_UNREADABLE_FOLDER], cwd=folder, check=True, timeout=60)


CONFIG_MAP = """
import os, palm

class Mounted(palm.RegisteredServer):
    def late(self, message):
        import helper
        return helper.VERSION

    @palm.function(process=True)
    def child(self, message):
        if message and not os.path.exists(message):
            open(message, "w").close()
            os._exit(1)
        return b"{version}"
"""


def update_config_map(mount: Path, version: str) -> None:
    """Lay out the files as the kubelet does."""
    (mount / f"..{version}").mkdir()
    (mount / f"..{version}" / "server.py").write_text(CONFIG_MAP.format(version=version))
    (mount / f"..{version}" / "helper.py").write_text(f"VERSION = b'{version}'")
    switch(mount / "..data", f"..{version}")
    for name in ("server.py", "helper.py"):
        if not (mount / name).is_symlink():
            (mount / name).symlink_to(f"..data/{name}")


def test_running_server_survives_an_update_of_its_config_map(made: Cluster, client: Client, tmp_path: Path) -> None:
    """A new child process runs its parent's release while that exists. Late imports still work once it is deleted."""
    update_config_map(tmp_path, "old")
    made.serve(script=str(tmp_path / "server.py"))
    update_config_map(tmp_path, "new")
    assert client.call("mounted.child", bytes(tmp_path / "has-crashed")) == b"old"
    (tmp_path / "..old").rename(tmp_path / "..deleted")
    assert client.call("mounted.late", b"") == b"new"


@pytest.mark.long
def test_reload_notices_an_update_of_a_config_map(made: Cluster, client: Client, tmp_path: Path) -> None:
    """No watched file is written: only a symlink is switched."""
    update_config_map(tmp_path, "old")
    running = made.serve("--name", "remounted", "--reload", script=str(tmp_path / "server.py"))
    update_config_map(tmp_path, "new")
    running.wait_for("is drained")
    assert client.call("remounted.child", b"") == b"new"


def test_reload_watches_the_project_and_never_the_whole_disk(tmp_path: Path) -> None:
    file = write_server(tmp_path / "app", "one")
    assert watched_files(str(tmp_path), ["app/server.py"]).folders == (str(tmp_path),)
    assert watched_files("/", ["node", file]).folders == (str(tmp_path / "app"),)


def test_launch_runs_the_palm_script_through_its_symlink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The script's first line then selects the virtual environment of the new release."""
    (tmp_path / "release").mkdir()
    (tmp_path / "release" / "palm").touch(0o755)
    (tmp_path / "current").symlink_to("release")
    command = (str(tmp_path / "current" / "palm"), "run", "server.py")
    monkeypatch.setattr(sys, "orig_argv", ["/release/bin/python", *command])
    assert own_launch(str(tmp_path)).command == command


def test_launch_ignores_a_stale_pwd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that changes directory before it starts `palm run` often leaves PWD as it was."""
    monkeypatch.setenv("PWD", "/")
    assert own_launch(str(tmp_path)).folder == str(tmp_path)


@pytest.mark.parametrize(
    ("advertise", "is_fixed"), [("", False), ("web", False), ("web:80", True), ("::1", False), ("[::1]:80", True)]
)
def test_advertised_port_counts_as_fixed(advertise: str, is_fixed: bool) -> None:
    assert ServerOptions(name="app", advertise=advertise).has_fixed_port == is_fixed


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("--max-messages", "0"), b"not a whole number above 0"),
        (("--max-memory", "lots"), b"such as 500M or 2G"),
        (("--max-memory", "500000000"), b"without a unit means MiB"),
        (("--max-memory", "1.5GiB", "--port", "4000"), b"not possible on a fixed port"),
    ],
)
def test_bad_limit_is_refused(arguments: tuple[str, ...], error: bytes, tmp_path: Path) -> None:
    refused = palm("run", write_server(tmp_path, "one"), "--etcd", "127.0.0.1:1", *arguments)
    assert refused.returncode == 2 and error in refused.stderr


@pytest.mark.long
def test_restart_fails_no_at_most_once_message_between_two_functions_of_one_server(
    made: Cluster, client: Client, tmp_path: Path
) -> None:
    running = made.start("run", write_server(tmp_path, "one"), "--name", "twice", "--workers", "2")
    running.wait_for("serves at", times=2)
    with ThreadPoolExecutor() as pool:
        restarts = pool.submit(lambda: [made.palm("restart", "twice").returncode for _ in range(3)])
        orders = takewhile(lambda _: not restarts.done(), repeat(b""))
        job = client.job(orders, ["twice.version", "twice.charge"], errors="yield", window=64)
        assert set(client.submit(job)) == {b"one"}
    assert restarts.result() == [0, 0, 0]
    stop_cleanly(running)
