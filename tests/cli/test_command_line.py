"""The `palm` command itself: its version, typos, and untrusted text on a terminal."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from contextlib import suppress
from importlib.metadata import version
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest

from palm import __version__
from palm.cli.main import main, make_parser
from palm.cli.output import print_notice
from palm.cli.passwords import hide_passwords
from palm.cli.subcommands import GROUPS, SUBCOMMANDS
from palm.lab.shrink import Target
from palm.lab.shrink.saving import write_found
from palm.process.palm_command import command, environment
from tests.support import forked
from tests.support.cluster import cluster, palm

ESCAPING_SERVER = """
from palm import RegisteredServer

class Rude(RegisteredServer):
    def fail(self, message):
        raise ValueError("disk full\\r\\nretry \\x1b[2J\\x1b]0;title\\x07")

    def echo(self, message):
        return message
"""

SCENARIO = """\
palm: scenario/1
name: rude
about: One job.
clock: {limit: 30s, settle: 10s}
world:
  hosts: {edge: , one: }
  servers:
    rude: {run: "rude.py:Rude", hosts: [one]}
load:
  - {id: main, client: edge, route: [rude.fail], messages: {count: 3, payload: words}}
expect:
  finally: [{check: exactly-once, job: main}]
"""


def refused(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> tuple[int | str | None, str]:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    stderr = capsys.readouterr().err
    assert stderr.count("\n") == 1, stderr
    return ended.value.code, stderr


HEAVY = """
import sys
from palm.cli.main import main
try:
    main(sys.argv[1:])
except SystemExit:
    pass
heavy = {"asyncio", "google.protobuf", "grpc", "logging", "msgspec", "multiprocessing", "subprocess", "zmq"}
print(*sorted(heavy.intersection(sys.modules)), file=sys.stderr)
"""


@pytest.mark.parametrize("arguments", [["health"], ["--help"]])
def test_probes_and_help_avoid_heavy_imports(arguments: list[str], tmp_path: Path) -> None:
    """A probe runs every few seconds, and the imports of other subcommands take a second."""
    run = [sys.executable, "-c", HEAVY, *arguments]
    asked = subprocess.run(run, env={**environment(), "TMPDIR": str(tmp_path)}, capture_output=True, text=True)
    assert asked.stdout and asked.stderr == "\n"


def test_clients_and_child_processes_do_not_import_the_server_engine() -> None:
    """Importing the server engine would add a tenth to the startup time."""
    program = "import sys, palm.public, palm.cli.loading, palm.process.children; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert "palm.core.server.node" not in imported.split()


def test_code_that_workers_load_leaves_the_name_gzip_to_the_program() -> None:
    """A module that is imported before the program hides the program's own file of that name."""
    program = "import sys, palm.public, palm.direct.worker.queue; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert "palm.connectors.files.formats.parquet_format" in imported.split() and "gzip" not in imported.split()


def test_version_flag_and_subcommand_print_the_package_version(capsys: pytest.CaptureFixture[str]) -> None:
    for argument in ("--version", "version"):
        with pytest.raises(SystemExit):
            main([argument])
        assert capsys.readouterr().out == f"palm {version('palm-cluster')}\n"


def test_package_has_its_version() -> None:
    assert __version__ == version("palm-cluster")


def test_help_lists_each_subcommand_once_in_its_group() -> None:
    listed = re.findall(r"(?m)^(?:  )?(\w[\w ]*?)(?::$|  )", make_parser([]).format_help().partition("and exit\n\n")[2])
    assert listed == [word for title, group in GROUPS.items() for word in (title, *group)]


CONNECTION_STRINGS = [
    "postgresql://shop:hunter2@127.0.0.1/shop",
    "postgresql://shop:a@b/hunter2@127.0.0.1/shop",
    "postgresql://:hunter2@127.0.0.1/shop",
    "postgresql://shop:my hunter2@127.0.0.1/shop",
    "postgresql://shop:12 hunter2@127.0.0.1/shop",
    "postgresql://shop:a@b hunter2@127.0.0.1/shop",
    "postgresql://shop:hunter2 and a@hunter2@127.0.0.1/shop",
    f"postgresql://shop:hunter2{'0' * 300}@127.0.0.1/shop",
    "postgresql://127.0.0.1/shop?password=hunter2&sslmode=require",
    "dbname=shop password=hunter2",
    "dbname=shop password = 'my hunter2'",
    "https://root:hunter2@127.0.0.1",
    "root:hunter2@127.0.0.1:2379",
    "root:my hunter2@127.0.0.1:2379",
    "root:hunter2@127.0.0.1:2379/",
    "postgresql:/shop:hunter2@127.0.0.1/shop",
    "'jdbc:postgresql://shop:a/hunter2@127.0.0.1/shop'",
]


@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_usage_errors_hide_passwords(subcommand: str, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    """The connection string is given as each positional argument, and as the value of each option."""
    parser = make_parser([subcommand])
    [subparsers] = parser._subparsers._group_actions
    options = subparsers.choices[subcommand]._option_string_actions.keys() - {"-h", "--help"}
    for before in [["--journal"], [subcommand], *([subcommand, word] for word in (*options, "a.b", "--jornal"))]:
        for text in CONNECTION_STRINGS:
            monkeypatch.setattr("sys.argv", ["palm", *before, text])
            with suppress(SystemExit):
                parser.parse_args([*before, text])
            assert "hunter2" not in capsys.readouterr().err, (before, text)


def test_unknown_password_option_hides_its_value(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        make_parser(["ps"]).parse_args(["ps", "--user", "root", "--password", "hunter2"])
    assert "--password *** " in capsys.readouterr().err


@pytest.mark.parametrize(
    "text",
    [
        "GET http://localhost:8080/users/bob@example.com failed",
        "http://etcd-1:2379,etcd-2.internal.example:2379",
        "redis://cache:6379 has no entry for bob@example.com",
        "s3://bucket: access denied for bob@example.com",
        "app.py:Shop cannot reach root@10.0.0.1:2379",
        "kafka://broker:orders has no group shop@eu",
        '{"url":"https://example.com","created":"2030-01-31T02:00:00Z","mail":"bob@example.com"}',
        '{"url":"https://example.com","created":"2030-01-31T02:00:00Z"}',
        '{"url":"http://localhost:8080","mail":"bob@example.com"}',
        '{"at":"2030-01-31T02:00:00Z","by":"worker@one:5555"}',
        "the task video:clean@2030-01-31T02:00:00Z",
        "--password (did you mean '--user'?)",
        "kafka://127.0.0.1:41001,127.0.0.1:41002,127.0.0.1:41003 has no topic",
        "the reset-password template is missing",
        "bad row: user=7 password= (mail.py:7)",
        "http://localhost:8080?mail=bob@example.com",
    ],
)
def test_text_without_a_password_is_printed_whole(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    print_notice("call", text)
    assert capsys.readouterr().err == f"palm call: {text}\n"


@pytest.mark.parametrize("source", ["argument", "variable", "DATABASE_URL"])
@pytest.mark.parametrize("text", CONNECTION_STRINGS)
def test_given_password_is_hidden_only_in_its_context(source: str, text: str, monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["palm", "jobs", *["--journal", text] * (source == "argument")])
    monkeypatch.setenv("PALM_JOURNAL", text if source == "variable" else "")
    monkeypatch.setenv("DATABASE_URL", text if source == "DATABASE_URL" else "")
    hidden = hide_passwords(f"cannot open {text!r:.200} for hunter2")
    assert hidden.count("hunter2") == 1 and hidden.endswith(" for hunter2") and "***" in hidden


@pytest.mark.parametrize("name", ["DB=", "--env=DB=", "db.url=", "-d"])
@pytest.mark.parametrize("text", CONNECTION_STRINGS)
def test_password_is_hidden_in_the_value_of_an_assignment(name: str, text: str) -> None:
    hidden = hide_passwords(name + text, [name + text])
    assert "hunter2" not in hidden and hidden == name + hide_passwords(text, [text])


@pytest.mark.parametrize("argument", ['{"db":"URL","mail":"bob@example.com"}', "psql URL", "size=1,db=URL"])
def test_password_is_hidden_inside_a_longer_argument(argument: str) -> None:
    text = argument.replace("URL", "postgresql://shop:a/b@127.0.0.1")
    assert hide_passwords(text, [text]) == text.replace("a/b", "***")


def test_roles_are_applied_without_the_variable_that_etcdctl_warns_about(tmp_path: Path, monkeypatch, capfd) -> None:
    """etcdctl 3.6 warns about `ETCDCTL_API` in every command. A script takes its place here."""
    etcdctl = tmp_path / "etcdctl"
    etcdctl.write_text('#!/bin/sh\necho "${ETCDCTL_API-unset}" >&2\n')
    etcdctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("ETCDCTL_API", "3")
    assert main(["secure", "roles", "--server", "shop", "--apply"]) == 0
    output, errors = capfd.readouterr()
    assert set(errors.splitlines()) == {"unset"} and "palm secure on" in output.splitlines()[-1]


def test_other_passwords_are_hidden_only_in_a_url() -> None:
    text = "root:one@10.0.0.1:2379 and amqp://shop:{}@10.0.0.2/orders"
    assert hide_passwords(text.format("two")) == text.format("***")


def test_password_is_hidden_after_a_user_name_with_an_at_sign() -> None:
    text = "cannot open postgresql://shop@eu:{}@10.0.0.2/orders"
    assert hide_passwords(text.format("hunter2")) == text.format("***")


def test_password_of_etcd_is_hidden_in_a_context(monkeypatch) -> None:
    monkeypatch.setenv("PALM_ETCD_PASSWORD", "shop")
    text = "shop cannot use root:{0}@10.0.0.1:2379 or password={0}"
    assert hide_passwords(text.format("shop")) == text.format("***")


@pytest.mark.parametrize("text", ["postgresql://shop:{}@10.0.0.2/orders", "dbname=orders password={} port=1"])
def test_passwords_of_variables_are_hidden_whole_if_they_begin_alike(text: str, monkeypatch) -> None:
    variables = {"PGPASSWORD": "my/secret", "DB_PASS": "my/secret-one", "MYSQL_PWD": "my/secret-two"}
    for name, password in variables.items():
        monkeypatch.setenv(name, password)
    assert {hide_passwords(text.format(password)) for password in variables.values()} == {text.format("***")}


def test_each_endpoint_of_a_list_keeps_its_host() -> None:
    text = "root:{0}@one:2379,root:{0}@two:2379"
    assert hide_passwords(text.format("a b"), [text.format("a b")]) == text.format("***")


@pytest.mark.parametrize("arguments", ["run", "scenario check", "job a.b --in"])
def test_error_for_a_missing_file_hides_its_password(arguments: str) -> None:
    completed = palm(*arguments.split(), CONNECTION_STRINGS[0])
    assert completed.returncode and b"hunter2" not in completed.stdout + completed.stderr


@pytest.mark.parametrize("source", [".", "*.jpg"])
def test_plain_job_on_many_files_asks_for_a_name(source: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["job", "a.b", "--in", source]) == 2
    assert "add --name NAME" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["cal", "srv.f", "x"], "did you mean 'call'?"),
        (["rnu", "run"], "did you mean 'run'?"),
        (["serve", "shop.py"], "did you mean 'run'?"),
        (["start", "shop.py"], "did you mean 'run'?"),
        (["call", "hello", "srv.f"], "the form 'server.function'; the route comes first, then the message"),
        (["call", "srv.f", "x", "--timout", "3"], "palm call: unrecognized arguments: --timout 3 (did you mean '--t"),
        (["call", "srv.f", "--5"], "write -- before it"),
        (["job", "names.txt", "srv.f"], "from a file, use --in FILE (usage: palm job [options] route;"),
        (["call", "srv.f", "two", "words"], "put quotes around a message that contains spaces"),
        (["ps", "letters"], "palm ps: unrecognized arguments: letters (usage: palm ps [options]; see palm ps --help)"),
        (["store", "kv", "putt", "a", "b"], "did you mean 'put'?"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)  # fmt: skip
def test_typo_is_one_line_with_a_fix(arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The exit code is 2."""
    code, output = refused(arguments, capsys)
    assert code == 2 and expected in output, output


def test_output_to_a_full_disk_is_an_error() -> None:
    with open("/dev/full", "wb") as full:
        completed = subprocess.run(
            command("scenario", "schema"), env=environment(), stdout=full, stderr=subprocess.PIPE
        )
    assert (completed.returncode, completed.stderr) == (1, b"palm: cannot write the output: No space left on device\n")


def test_unencodable_file_name_is_escaped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The output's encoding is ASCII."""
    (tmp_path / "größe.yaml").write_text(SCENARIO)
    (tmp_path / "rude.py").write_text(ESCAPING_SERVER)
    monkeypatch.setattr(sys, "stdout", TextIOWrapper(output := BytesIO(), "ascii"))
    assert main(["scenario", "check", str(tmp_path / "größe.yaml")]) == 0
    assert rb"gr\xf6\xdfe.yaml: rude, 1 job" in output.getvalue()


def on_terminal(*arguments: str) -> bytes:
    """Run `palm` on a terminal, and return what it writes to stdout and stderr."""
    master_fd, terminal_fd = pty.openpty()
    wide = {**environment(), "COLUMNS": "200"}
    process = forked.Popen(command(*arguments), env=wide, stdin=terminal_fd, stdout=terminal_fd, stderr=terminal_fd)
    os.close(terminal_fd)
    output = b""
    try:
        while more := os.read(master_fd, 65536):
            output += more
    except OSError:  # all writers have closed the terminal
        pass
    os.close(master_fd)
    process.wait()
    return output


def test_control_characters_are_escaped_on_a_terminal(tmp_path: Path) -> None:
    """This applies to errors and payloads. A pipe gets the bytes unchanged."""
    (tmp_path / "rude.py").write_text(ESCAPING_SERVER)
    (tmp_path / "one").write_text("x\n")
    with cluster() as real_cluster:
        real_cluster.serve(script=str(tmp_path / "rude.py"))
        registry = ("--etcd", real_cluster.endpoint)
        for arguments in (("call", "rude.fail", "x"), ("job", "rude.fail", "--in", str(tmp_path / "one"))):
            output = on_terminal(*arguments, *registry)
            assert rb"disk full retry \x1b[2J\x1b]0;title\x07" in output, output
            assert b"\x1b[2J" not in output and b"\x1b]0;" not in output
        rude = "\x1b[2Jfünf\x9b"
        assert on_terminal("call", "rude.echo", rude, *registry) == "\\x1b[2Jfünf\\x9b\r\n".encode()
        assert palm("call", "rude.echo", rude, *registry).stdout == rude.encode()
        (tmp_path / "one").write_text(f"{rude}\n")
        output = on_terminal("job", "rude.echo", "--in", str(tmp_path / "one"), *registry)
        assert output.startswith("\\x1b[2Jfünf\\x9b\r\npalm job: sent 1".encode()), output


def test_found_scenario_is_valid_despite_control_characters_in_the_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The function's error is printed, and recorded in the file, without its control characters."""
    (tmp_path / "rude.py").write_text(ESCAPING_SERVER)
    source = tmp_path / "rude.yaml"
    source.write_text(SCENARIO)
    assert main(["simulate", str(source)]) == 1
    output = capsys.readouterr().out
    assert r"disk full retry \x1b[2J" in output and "\x1b" not in output
    found = write_found(SCENARIO, source, 1, Target("exactly-once", "main"), "it raised \x1b[2J\r\nof", "ab" * 16)
    assert r"# it raised \x1b[2J of" in found.read_text() and main(["scenario", "check", str(found)]) == 0
