"""The check changes nothing for the tests: not their results, their files, their databases or their services."""

from __future__ import annotations

import socket
import sys

import pytest

from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check

IN_REPLAY = "import os\nTESTS = os.getpid()\ndef in_replay():\n    return os.getpid() != TESTS\n"


def with_endpoint(body):
    """Return the shop with an endpoint that writes a row correctly, and then runs `body`."""
    view = "@app.post('/extra')\ndef extra():\n    run('UPDATE stock SET count = count + 1')\n"
    return f"{SHOP}\n{IN_REPLAY}\n{view}    {body}\n    return ''\n"


EXTRA_TEST = "\ndef test_extra():\n    assert app.test_client().post('/extra').status_code == 200\n"


def test_files_stay_as_the_tests_left_them(tmp_path):
    (tmp_path / "old.txt").write_text("old")
    body = (
        "name = os.urandom(4).hex(); os.makedirs(f'uploads/{name}'); open(f'uploads/{name}/photo', 'w').close(); "
        "log = open('mail.txt', 'a'); log.write('sent'); log.close(); in_replay() and os.path.exists('old.txt') and "
        "os.rename('old.txt', 'moved.txt'); other = sqlite3.connect('other.db'); "
        "other.execute('DROP TABLE IF EXISTS t' if in_replay() else 'CREATE TABLE t (n)')"
    )
    after = "\ndef test_after():\n    assert __import__('sqlite3').connect('other.db').execute('SELECT * FROM t')\n"

    found = check(tmp_path, shop=with_endpoint(body), test_shop=SHOP_TESTS + EXTRA_TEST + after)

    assert found.summary.endswith("Checked 2 of 2 endpoints that wrote."), found
    assert len(list((tmp_path / "uploads").iterdir())) == 1
    assert (tmp_path / "mail.txt").read_text() == "sent"
    assert (tmp_path / "old.txt").read_text() == "old"
    assert not (tmp_path / "moved.txt").exists()


def test_upload_into_a_folder_that_the_test_has_removed_is_replayed(tmp_path):
    tests = """
def test_upload():
    import os, shutil
    os.makedirs("media/photos")
    assert app.test_client().post("/extra").status_code == 200
    shutil.rmtree("media")
"""

    found = check(
        tmp_path, "-k upload", shop=with_endpoint("open('media/photos/1', 'w')"), test_shop=SHOP_TESTS + tests
    )

    assert found.summary.endswith("Checked 1 of 1 endpoint that wrote."), found
    assert not (tmp_path / "media").exists()


@pytest.mark.parametrize(
    ("failure", "reason"),
    [
        ("__import__('ctypes').string_at(0)", "the replay crashed"),
        ("__import__('time').sleep(1e6)", "its replay got status 504 (no response)"),
        pytest.param("sum(iter(int, 1))", "a replay did not end within 20 s of CPU time", marks=pytest.mark.long),
    ],
    ids=["crash", "sleep", "loop"],
)
def test_replay_that_fails_leaves_only_its_endpoint_unchecked_and_no_file(tmp_path, failure, reason):
    app = with_endpoint(f"in_replay() and (open('half.txt', 'w').close(), {failure})")

    found = check(tmp_path, shop=app, test_shop=SHOP_TESTS + EXTRA_TEST)

    assert f"not checked: POST /extra: {reason}" in found.output
    assert found.summary == "1 error, 0 questions. Checked 1 of 2 endpoints that wrote."
    assert not (tmp_path / "half.txt").exists()


@pytest.mark.parametrize(
    "call",
    [
        "__import__('urllib.request').request.urlopen('http://127.0.0.1:PORT/charges', b'1')",
        "__import__('smtplib').SMTP('127.0.0.1', PORT).sendmail('a@example.com', 'b@example.com', 'hello')",
        "__import__('_socket').socket().connect(('127.0.0.1', PORT))",
        "os.system('touch started')",
    ],
    ids=["http", "mail", "socket", "process"],
)
def test_replay_reaches_no_real_service(tmp_path, call):
    with socket.create_server(("127.0.0.1", 0)) as service:
        app = with_endpoint(f"in_replay() and {call}".replace("PORT", str(service.getsockname()[1])))

        found = check(tmp_path, "-k extra", shop=app, test_shop=SHOP_TESTS + EXTRA_TEST)

        service.setblocking(False)
        with pytest.raises(BlockingIOError):
            service.accept()
    assert not (tmp_path / "started").exists()
    assert ("Checked 1 of 1" in found.summary) == call.startswith(("__import__('urllib", "__import__('smtplib")), found


def test_test_passes_although_its_request_cannot_be_recorded(tmp_path):
    conftest = "from palm.testing.suite_check.databases import sqlite\nsqlite.MAX_DATABASE_BYTES = 100\n"

    found = check(tmp_path, shop=SHOP, test_shop=SHOP_TESTS, conftest=conftest)

    assert found.status == 1
    assert "not checked: POST /stock/<item>/take: its database is larger than 32 MB" in found.output


def test_tests_keep_their_own_trace_of_statements_and_their_mocks_calls(tmp_path):
    app = """
        import sqlite3, flask
        app, db = flask.Flask(__name__), sqlite3.connect(":memory:")

        def notify():
            raise OSError("a real service")

        @app.post("/likes")
        def like():
            with db:
                [(likes,)] = db.execute("SELECT n FROM likes")
                db.execute("UPDATE likes SET n = ?", [likes + 1])
            notify()
            return ""
    """
    tests = """
        from unittest.mock import patch
        from shop import app, db

        def test_like():
            db.execute("CREATE TABLE likes AS SELECT 0 AS n")
            seen = []
            db.set_trace_callback(seen.append)
            with patch("shop.notify") as notify:
                assert app.test_client().post("/likes").status_code == 200
            notify.assert_called_once()
            assert [sql.split()[0] for sql in seen] == ["SELECT", "BEGIN", "UPDATE", "COMMIT"]

        def test_rows_are_as_the_first_test_left_them():
            assert db.execute("SELECT n FROM likes").fetchall() == [(1,)]
    """

    assert check(tmp_path, shop=app, test_shop=tests).titles == ["error: race in POST /likes"]


def test_mocked_clock_keeps_its_values_for_the_test(tmp_path):
    tests = (
        SHOP_TESTS
        + """
def test_clock(monkeypatch):
    import time
    values = iter([1.8e9])
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: next(values))
        app.test_client().post("/stock/rope/take")
        assert time.time() == 1.8e9
"""
    )

    assert check(tmp_path, "-k clock", shop=SHOP, test_shop=tests).titles == ["error: race in POST /stock/<item>/take"]


def test_request_that_uses_up_a_value_in_memory_is_replayed_from_before_it(tmp_path):
    app = SHOP.replace("def take(item):", "def take(item):\n    if not NONCES.pop(item, None): return '', 403")

    found = check(tmp_path, shop=app + "\nNONCES = {'rope': 'unused'}\n", test_shop=SHOP_TESTS)

    assert found.titles == ["error: race in POST /stock/<item>/take"]


def test_overlapping_requests_of_a_test_are_not_mistaken_for_one(tmp_path):
    app = with_endpoint("BOTH.wait(60)") + "BOTH = __import__('threading').Barrier(2)\n"
    tests = """
from concurrent.futures import ThreadPoolExecutor

def test_extra():
    with ThreadPoolExecutor() as threads:
        assert list(threads.map(lambda _: app.test_client().post("/extra").status_code, range(2))) == [200, 200]
"""

    found = check(tmp_path, shop=app, test_shop=SHOP_TESTS + tests)

    assert "not checked: POST /extra: the test sent several requests at once" in found.output


def test_projects_own_simulated_tests_run_beside_the_check(tmp_path):
    simulated = """
def test_in_the_simulator(sim):
    assert sim.serve_web(app).client().post("/stock/rope/take").status_code == 204
"""
    tests = SHOP_TESTS.replace("def test_take", f"{simulated}\ndef test_take")

    assert check(tmp_path, shop=SHOP, test_shop=tests).titles == ["error: race in POST /stock/<item>/take"]


def test_fork_keeps_no_file_lock_of_the_test(tmp_path):
    tests = """
import fcntl, os, time
os.register_at_fork(after_in_child=lambda: time.sleep(0.3))  # as on a busy machine

def test_lock():
    for _ in range(2):
        with open("lock", "w") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            app.test_client().post("/stock/rope/take")
"""

    assert check(tmp_path, "-k test_lock", shop=SHOP, test_shop=SHOP_TESTS + tests).titles


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_replay_changes_only_a_copy_of_shared_memory(tmp_path):
    app = with_endpoint("assert HITS.value >= 7; HITS.value += 1")
    app += "HITS = __import__('multiprocessing').Value('i', 7)\n"
    after = "\ndef test_extra_was_counted_once():\n    assert __import__('shop').HITS.value == 8\n"

    found = check(tmp_path, "-k extra", shop=app, test_shop=SHOP_TESTS + EXTRA_TEST + after)

    assert found.summary == "0 errors, 0 questions. Checked 1 of 1 endpoint that wrote."


def test_timeout_during_the_copy_of_a_database_does_not_end_the_run(tmp_path):
    conftest = """
        import pytest
        from palm.testing.suite_check.databases.sqlite import SqliteCopy
        SqliteCopy.of = lambda *args: pytest.fail("as pytest-timeout does in its signal handler")
    """

    found = check(tmp_path, shop=SHOP, test_shop=SHOP_TESTS, conftest=conftest)

    assert "not checked: POST /stock/<item>/take: copying its database was interrupted" in found.output


def test_mock_that_outlives_a_test_and_breaks_the_check_does_not_end_the_run(tmp_path):
    conftest = """
        import pytest
        from unittest.mock import patch

        @pytest.fixture(autouse=True, scope="session")
        def forbid_folders():
            with patch("tempfile.mkdtemp", side_effect=RuntimeError("forbidden")):
                yield
    """

    found = check(tmp_path, shop=SHOP, test_shop=SHOP_TESTS + "\ndef test_later(): ...", conftest=conftest)

    assert "not checked: POST /stock/<item>/take: the replay failed: RuntimeError: forbidden" in found.output


def test_ctrl_c_during_a_replay_leaves_no_file_and_is_the_reason(tmp_path):
    conftest = """
        from palm.sim.user_code.filesystem import file_backups
        from shop import in_replay
        real = file_backups.before_change

        def interrupt_at_second_file(path):
            if path.endswith("second") and not in_replay():
                raise KeyboardInterrupt
            real(path)

        file_backups.before_change = interrupt_at_second_file
    """
    app = with_endpoint("in_replay() and (open('first', 'w'), open('second', 'w'))")

    found = check(tmp_path, "-k extra", shop=app, test_shop=SHOP_TESTS + EXTRA_TEST, conftest=conftest)

    assert "not checked: POST /extra: the check was interrupted" in found.output
    assert not (tmp_path / "first").exists()


def test_warning_of_a_patched_library_still_belongs_to_its_importer(tmp_path):
    library = "import warnings\nwarnings.warn('old', DeprecationWarning, stacklevel=2)\n"
    options = "-W error::DeprecationWarning -W ignore::DeprecationWarning:shop"

    found = check(tmp_path, options, asyncpg=library, shop=f"import asyncpg\n{SHOP}", test_shop=SHOP_TESTS)

    assert found.summary.endswith("Checked 1 of 1 endpoint that wrote."), found


@pytest.mark.parametrize("options", ["", ", isolation_level=None"], ids=["transaction", "autocommit"])
def test_first_write_still_waits_for_another_writer(tmp_path, options):
    tests = """
def test_wait():
    import sqlite3, threading
    other = sqlite3.connect("shop.db", check_same_thread=False)
    other.execute("BEGIN IMMEDIATE")
    threading.Timer(1, other.rollback).start()  # without the check, any delay below the timeout passes
    assert app.test_client().post("/extra").status_code == 200
"""
    app = with_endpoint("pass").replace('"shop.db"', f'"shop.db", timeout=60{options}')

    found = check(tmp_path, "-k wait", shop=app, test_shop=SHOP_TESTS + tests)

    assert found.summary.endswith("Checked 1 of 1 endpoint that wrote."), found


def test_warm_up_leaves_no_trace_in_the_first_test(tmp_path):
    first = """
        import random
        from palm.testing.recorder import Recording

        random.seed(1)

        def test_first():
            assert random.random() == random.Random(1).random()
            assert Recording.latest is None
    """

    assert "1 passed" in check(tmp_path, test_first=first).output
