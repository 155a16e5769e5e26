"""Each kind of bug gets its verdict, and correct servers that resemble buggy ones get none."""

import pytest

from tests.support.tools import require


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("server", "kind", "runs"),
    [
        ("LostMail", "lost effect", 26),
        long("BrokenReference", "race", 24),
        long("RaisesWhenRedelivered", "new exception", 40),
        long("StuckLock", "hang", 30),
        long("TokenUsedTwice", "race", 100),
        long("BusyForever", "lost effect", 60),
        long("OverLimit", "race", 40),
        long("LostTask", "lost effect", 50),
        long("GetOrCreate", "new exception", 30),
    ],
)
def test_bug_is_an_error(check_server, server, kind, runs):
    if server == "GetOrCreate":
        require("postgres")
    done = check_server(server, "--json", f"--max-runs={runs}")
    assert done.returncode == 1, done.stdout + done.stderr
    assert kind in [error["kind"] for error in done.report["errors"]]
    assert all(line["file"].endswith("servers.py") for line in done.report["errors"][0]["lines"])


@pytest.mark.parametrize(
    ("server", "runs"),
    [
        ("IdsAndTimes", 45),
        long("IdsAndTimes", 150),
        long("TokenUsedOnce", 130),
        long("Busy", 200),
        long("Outbox", 60),
        long("Upsert", 120),
        long("ExitsWithoutRedis", 60),
    ],
)
def test_correct_server_has_no_error(check_server, server, runs):
    if server == "Upsert":
        require("postgres")
    done = check_server(server, "--json", f"--max-runs={runs}")
    assert (done.returncode, done.report["errors"], done.report["not_checked"]) == (0, [], {}), done.stderr


@pytest.mark.long
def test_migration_can_connect_with_a_redirected_driver(check_server):
    require("postgres")
    done = check_server("GetOrCreate", "--setup", "servers:migrate", "--max-runs=30")
    assert "UniqueViolation" in done.stdout, done.stderr


def test_function_that_declines_every_call_is_not_checked(check_server):
    done = check_server("Declines")
    assert done.returncode == 2 and "not checked: redeem: no call reached servers.py:" in done.stdout


@pytest.mark.parametrize("pause_s", [8, long(3), long(45), long(100)])
def test_time_in_any_encoding_is_not_a_race(check_server, pause_s):
    plan = f"0/delay-before:start:1:{pause_s}000ms"
    done = check_server("Archives", "--call", "pack", "{}", "--replay", plan, "--max-runs=9", "--json")
    assert (done.report["errors"], done.report["questions"]) == ([], []) and done.report["runs"] >= 8


def test_function_that_always_ends_its_process_is_not_checked(check_server):
    done = check_server("Exits")
    assert done.returncode == 2 and "not checked: stop: the process exits at servers.py:" in done.stdout


def test_exit_that_no_serial_order_has_is_a_new_exception(check_server):
    done = check_server("ExitsWhenBusy", *["--call", "build", "{}"] * 2, "--replay", "0", "--json")
    [error] = done.report["errors"]
    assert error["kind"] == "new exception" and "(`os._exit(1)`)" in error["detail"]


@pytest.mark.long
def test_exit_at_every_repetition_is_named_and_is_no_pass(check_server):
    """A second serial call exits too, so there is no correct outcome with which to compare the redelivery."""
    done = check_server("ExitsWhenRedelivered", "--call", "build", "{}", "--replay", "0/duplicate-after:return:1")
    assert done.returncode == 2 and "the process exits at servers.py:" in done.stderr


def test_repeated_effect_is_a_question_until_it_is_accepted(check_server, tmp_path):
    arguments = "Mailer", "--call", "welcome", '{"email": "a"}', "--replay", "0/duplicate-after:return:1", "--json"
    asked = check_server(*arguments)
    assert (asked.returncode, [one["id"] for one in asked.report["questions"]]) == (0, ["mailer.welcome:mail"])
    assert check_server(*arguments, "--strict").returncode == 1
    accepted = check_server(*arguments, "--strict", "--accept", "mailer.welcome:mail")
    assert (accepted.returncode, accepted.report["accepted"]) == (0, ["mailer.welcome:mail"])
    assert "mailer.welcome:mail" in (tmp_path / "pyproject.toml").read_text()


@pytest.mark.long
def test_function_that_always_raises_is_not_checked(check_server):
    done = check_server("PartlyBroken", "--json")
    assert (done.returncode, done.report["checked"]) == (0, ["double"])
    assert "KeyError" in done.report["not_checked"]["look_up"]


@pytest.mark.long
def test_example_call_makes_a_function_checkable(check_server):
    done = check_server("PartlyBroken", "--json", "--call", "look_up", '{"currency": "EUR"}')
    assert done.report["checked"] == ["double", "look_up"]


@pytest.mark.long
def test_budget_that_reaches_nothing_is_not_a_pass(check_server):
    done = check_server("LostMail", "--max-runs=2")
    assert done.returncode == 2 and "not checked: register: the budget ended" in done.stdout


@pytest.mark.parametrize("client", ["async_httpx", long("aiohttp"), long("httpx"), long("requests")])
def test_http_client_reaches_the_stub_at_any_port(check_server, client):
    done = check_server("HttpClients", "--call", f"with_{client}", "{}", "--replay", "0")
    assert done.returncode == 0 and "not checked" not in done.stdout, done.stdout + done.stderr
