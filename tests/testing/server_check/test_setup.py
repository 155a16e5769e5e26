"""`palm check` accepts the set-up of an async service, and explains what its empty working directory lacks."""

import pytest

from tests.support.tools import require

GREETER = """
import os
from pathlib import Path

import palm

{at_import}


class Greeter(palm.RegisteredServer):
    def __init__(self):
        {at_start}

    def greet(self, name: str) -> str:
        return name
"""
TAGS = """
import asyncio, os, socket
from urllib.parse import urlsplit

import asyncpg

import palm


async def migrate(url):
    connection = await asyncpg.connect(url)
    await connection.execute("CREATE TABLE tags (tag text PRIMARY KEY)")
    await connection.close()


def coroutine(sim):
    os.environ["URL"] = sim.postgres(setup=migrate)


def own_loop(sim):
    os.environ["URL"] = sim.postgres(setup=lambda url: asyncio.run(migrate(url)))


async def async_setup(sim):
    coroutine(sim)


async def async_setup_and_own_loop(sim):
    own_loop(sim)


def other_database(sim):
    other = f"postgresql://127.0.0.1:{os.environ['SERVICE_PORT']}/shop"
    os.environ["URL"] = sim.postgres(setup=lambda url: migrate(other))


def other_service(sim):
    sim.postgres(setup=lambda url: socket.create_connection(("127.0.0.1", int(os.environ["SERVICE_PORT"]))))


def after_the_setup(sim):
    coroutine(sim)
    connection = socket.socket()
    sim.at(0.001, lambda: connection.connect(("127.0.0.1", urlsplit(os.environ["URL"]).port)))


class Tags(palm.RegisteredServer):
    async def add(self, tag: str) -> None:
        connection = await asyncpg.connect(os.environ["URL"])
        await connection.execute("INSERT INTO tags VALUES ($1) ON CONFLICT DO NOTHING", tag)
        await connection.close()
"""
SETTING = "os.environ['GREETING']"
HINT = "The working directory is an empty"


@pytest.fixture
def check_greeter(check, tmp_path):
    def run(*options, at_import="", at_start="pass", variables=()):
        (tmp_path / "greeter.py").write_text(GREETER.format(at_import=at_import, at_start=at_start))
        return check("greeter.py", "--only-required", *options, **dict(variables))

    return run


@pytest.mark.parametrize("stage", ["at_import", "at_start"])
def test_missing_setting_is_explained_if_the_project_has_a_dotenv(stage, check_greeter, tmp_path):
    assert HINT not in check_greeter(**{stage: SETTING}).stderr
    (tmp_path / ".env").write_text("GREETING=hello\n")
    done = check_greeter(**{stage: SETTING})
    assert done.returncode == 2 and HINT in done.stderr and "environment variable" in done.stderr
    assert check_greeter(**{stage: SETTING}, variables={"GREETING": "hi"}).returncode == 0


@pytest.mark.parametrize("stage", ["at_import", "at_start"])
def test_missing_relative_file_is_explained(stage, check_greeter, tmp_path):
    (tmp_path / "words").touch()
    for code in ("open('words')", "open(Path.cwd() / 'words')"):
        assert "which has no words: open it by an absolute path" in check_greeter(**{stage: code}).stderr
    assert HINT not in check_greeter(**{stage: "open(Path(__file__).with_name('other'))"}).stderr
    assert check_greeter(**{stage: "open(Path(__file__).with_name('words'))"}).returncode == 0


@pytest.mark.parametrize(
    ("fixtures", "message"),
    [
        ("import greeter", HINT),
        ("def prepare(sim): 1 / 0", "the set-up function raised ZeroDivisionError"),
        (f"import os\nasync def prepare(sim): {SETTING} = 'hi'", "Checked 1 of 1"),
    ],
)
def test_import_that_depends_on_the_setup(fixtures, message, check_greeter, tmp_path):
    (tmp_path / ".env").touch()
    (tmp_path / "fixtures.py").write_text(fixtures)
    done = check_greeter("--setup", "fixtures:prepare", at_import=SETTING)
    assert message in done.stdout + done.stderr


@pytest.fixture
def check_tags(check, tmp_path, service_port):
    require("postgres")
    (tmp_path / "tags.py").write_text(TAGS)
    return lambda setup: check("tags.py", "--setup", f"tags:{setup}", "--max-runs=2", SERVICE_PORT=service_port)


@pytest.mark.sample("coroutine")
@pytest.mark.parametrize("setup", ["coroutine", "own_loop", "async_setup", "async_setup_and_own_loop"])
def test_async_migration_creates_the_tables(setup, check_tags):
    done = check_tags(setup)
    assert "add: the budget ended first" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("setup", ["other_service", "after_the_setup"])
def test_only_the_setup_may_connect_and_only_to_its_own_database(setup, check_tags):
    assert "refused to use a real socket" in check_tags(setup).stderr


def test_setup_that_names_another_database_gets_the_simulated_one(check_tags):
    """The fixture `service_port` asserts that nothing connects to the real address."""
    assert "add: the budget ended first" in check_tags("other_database").stdout
