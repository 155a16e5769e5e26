"""Each mistake in a scenario file or command line gives one line with the location, the expected input and a
suggestion.
"""

# ruff: noqa: E501  (each mistake is on one line with its expected error)
from __future__ import annotations

from pathlib import Path

import pytest

from palm.cli.main import main

GOOD = """\
palm: scenario/1
name: small
about: A short job in fair weather.
runs: {seeds: {pinned: [1, 2]}}
clock: {limit: 30s, settle: 10s}
world:
  hosts: {edge: , one: , two: }
  servers:
    clean: {run: "clean.py:Clean", hosts: [one, two], service: {lognormal: {p50: 1ms, p99: 3ms}}}
links:
  - {between: "* <-> *", delay: 1ms, loss: 1%}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 200, payload: words}, rate: 50/s}
script:
  - {id: die, at: 1s, do: crash, who: "clean[1]"}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
expect:
  finally: [{check: exactly-once, job: main}]
"""
CLEAN = "from palm import RegisteredServer\n\nclass Clean(RegisteredServer):\n"
CLASSES = {
    "clean.py": f"{CLEAN}    def line(self, message):\n        return message\n",
    "asks.py": f"{CLEAN}    def __init__(self, where):\n        pass\n    line = print\n",
    "marks.py": f"{CLEAN}    def line(self, message):\n        self.mark('half')\n        return message\n",
    "raises.py": f"{CLEAN}    def __init__(self):\n        raise KeyError('config')\n    line = print\n",
    "ends.py": f"import sys\n{CLEAN}    line = print\nsys.exit(3)\n",
    "imports.py": f"import nowhere_to_be_found\n{CLEAN}    line = print\n",
    "derived.py": "from elsewhere import Base\n\nclass Clean(Base):\n    line = print\n",
    "sends.py": "def few(random):\n    yield b'1'\ndef none(random):\n    yield None\ndef falls(random):\n    yield 1 / 0\n",
    "checks.py": "def good(history):\n    return ''\ndef falls(history):\n    return 1 / 0\n",
}


def changed(old: str, new: str) -> bytes:
    assert GOOD.count(old) == 1, f"{old!r} must be in the good file once"
    return GOOD.replace(old, new).encode()


BOTH: dict[str, tuple[bytes, str]] = {
    # the most common mistakes
    "an unknown server": (changed("[clean.line]", "[claen.line]"), ":13: load[0].route[0]: expected a server of this scenario, found 'claen.line' (did you mean 'clean'?)"),
    "a trigger after the end": (changed("at: 1s", "at: 40s"), ":15: script[0].at: step die can never happen: the run ends at 30s (clock.limit)"),
    "a trigger among the calm": (changed("at: 1s", "at: 21s"), ":15: script[0].at: step die can never happen: from 20s on"),
    "a trigger that waits for itself": (changed("at: 1s", "after: {step: back}"), ":15: script[0].after: step die can never happen: it waits for itself: die -> back -> die"),
    "more messages than there are": (changed("at: 1s", "when: {event: sent, nth: 201}"), ":15: script[0].when.nth: expected at most 200"),
    "a server that is not visited": (changed("at: 1s", "when: {event: handling, server: claen}"), ":15: script[0].when.server: expected a server of this scenario, found 'claen' (did you mean 'clean'?)"),
    "a mark that nobody places": (changed("at: 1s", "when: {event: mark, name: hafl}").replace(b"clean.py", b"marks.py"), ":15: script[0].when.name: expected a mark that appears in a server's file, found 'hafl' (did you mean 'half'?)"),
    "a check without a job": (changed("exactly-once, job: main", "exactly-once"), ":18: expect.finally[0]: check exactly-once needs the key 'job'"),
    "p99 below p50": (changed("p99: 3ms", "p99: 500us"), ":9: world.servers.clean.service.lognormal.p99: expected p99 to be at least p50 (1ms), found '500us'"),
    "ten megabytes of aliases": (b"a: &a [x]\n" + b"b: [*a, *a]\n" * 850_000, ":1: the file exceeds the limit of 1048576 bytes"),
    "aliases that multiply": (b"a: &a [x]\nb: &b [*a, *a]\nc: [*b, *b]\n", ":1: a: YAML anchors are not supported: delete &a"),
    "a found file of an older version": (GOOD.encode() + b"found: {format: 0, check: conserved, trace: abc}\n", ":19: found.format: expected format 1, found the number 0 (found by another version of PALM: shrink its scenario again)"),
    "a found file of no version": (GOOD.encode() + b"found: {check: conserved, trace: abc}\n", ":19: found: found needs the key 'format': format 1"),
    "a scenario of another version": (changed("scenario/1", "scenario/2"), ":1: palm: expected scenario/1, found 'scenario/2' (this release of PALM reads no other version"),
    # other mistakes
    "a tab": (changed("  hosts:", "\thosts:"), ":7: invalid YAML: while scanning for the next token, found character '\\t' that cannot start any token (YAML must be indented with spaces, not tabs)"),
    "copied with its code fence": (f"```yaml\n{GOOD}```\n".encode(), ":1: invalid YAML: while scanning for the next token, found character '`' that cannot start any token (Markdown code fences"),
    "a space of a web page": (changed("name: small", "name:\xa0small"), "could not find expected ':' (line 2 has a no-break space: replace it with a plain space)"),
    "a key twice": (changed("name: small", "name: small\nname: other"), ":3: name: duplicate key (first on line 2)"),
    "a time without its unit": (changed("limit: 30s", "limit: 30"), ":5: clock.limit: expected a time such as 12s, 1500ms or 400us, found the number 30 (a number alone is not a time"),
    "a time before the start": (changed("at: 1s", "at: -1s"), ":15: script[0].at: expected a time such as 12s"),
    "a time on a clock": (changed("at: 1s", "at: 1:30"), ":15: script[0].at: YAML reads '1:30' as a number in base 60"),
    "a chance below nothing": (changed("loss: 1%", "loss: -1%"), ":11: links[0].loss: expected a probability such as 0.5%, found '-1%'"),
    "a chance above all": (changed("loss: 1%", "loss: 150%"), ":11: links[0].loss: expected a probability such as 0.5%, found '150%' (a probability is at most 100%)"),
    "an unknown check": (changed("exactly-once", "exactly-onec"), ":18: expect.finally[0].check: expected a check, found 'exactly-onec' (did you mean 'exactly-once'?)"),
    "an unknown expectation": (changed("  finally:", "  finaly:"), ":18: expect.finaly: expect has no key 'finaly' (did you mean 'finally'?)"),
    "a route that branches into itself": (changed("[clean.line]", "[clean.line, [[clean.line]]]"), ":13: load[0].route: a fork of a route has 2 to 64 branches, this one has 1"),
    "a route without end": (changed("[clean.line]", "[" + "clean.line, " * 300 + "clean.line]"), ":13: load[0].route: expected at most"),
    "a route as text": (changed("[clean.line]", "clean.line"), ":13: load[0].route: expected a list in which each item is a stage such as clean.line, found 'clean.line': put it in [brackets]"),
    "a function that is not there": (changed("hosts: [one, two]", "hosts: [one, two], functions: [lien]"), ":9: world.servers.clean.functions[0]: expected a function of Clean, found 'lien' (did you mean 'line'?)"),
    "an option that is not there": (changed("hosts: [one, two]", "hosts: [one, two], options: {max_inflight: 3}"), ":9: world.servers.clean.options.max_inflight: a server has no option 'max_inflight' (did you mean 'max_in_flight'?)"),
    "an option of nothing": (changed("hosts: [one, two]", "hosts: [one, two], options: {max_in_flight: 0}"), ":9: world.servers.clean.options.max_in_flight: expected a whole number from 1"),
    "a class that is not there": (changed("clean.py:Clean", "clean.py:Claen"), ":9: world.servers.clean.run: expected a class of clean.py, found 'clean.py:Claen' (did you mean 'Clean'?)"),
    "a check that is not there": (changed("check: exactly-once, job: main", 'check: custom, run: "checks.py:god"'), ":18: expect.finally[0].run: expected a function of checks.py, found 'checks.py:god' (did you mean 'good'?)"),
    "workers of who knows what": (changed("hosts: [one, two]", "hosts: [one, two], workers: 2").replace(b"clean.py", b"derived.py"), ":9: world.servers.clean.workers: expected instances instead of workers, found the number 2 (cannot tell whether Clean is a parallel server"),
    "payloads that are not there": (changed("payload: words", 'payload: "sends.py:fwe"'), ":13: load[0].messages.payload: expected a function of sends.py, found 'sends.py:fwe' (did you mean 'few'?)"),
    "a seed below nothing": (changed("pinned: [1, 2]", "pinned: [-1]"), ":4: runs.seeds.pinned[0]: expected a whole number from 0"),
    "a point that waits for no time": (changed('do: crash, who: "clean[1]"', "do: point, name: here, effect: wait"), ":15: script[0].effect: effect: wait needs a duration in 'by'"),
    "a quote that is not closed": (changed('"clean[1]"', '"clean[1]'), ": invalid YAML: "),
    "an empty file": (b"", ":1: expected a scenario, found an empty file"),
    "a comment": (b"# later\n", ":1: expected a scenario, found an empty file"),
    "a word": (b"hello\n", ":1: expected a mapping with palm, name,"),
    "noughts": (b"\0" * 100, ":1: invalid YAML: special characters are not allowed (U+0000)"),
    "an archive": (b"\x1f\x8b\x08\0\0\xff\xfe", ":1: expected UTF-8 text, found the byte 0x8b"),
    "a code page": (changed("A short job", "Für Größe").decode().encode("cp1252"), ":3: expected UTF-8 text, found the byte 0xfc (save the file as UTF-8)"),
    "half of a character": (GOOD.encode("utf-16")[:-1], ":18: expected UTF-16-LE text, found the byte 0x0a"),
}  # fmt: skip
"""Mistakes that are detected without running the scenario."""

RUNNING: dict[str, tuple[bytes, str]] = {
    "a class that wants arguments": (changed("clean.py:", "asks.py:"), ":9: world.servers.clean: Clean() raised TypeError: "),
    "a class that cannot be made": (changed("clean.py:", "raises.py:"), ":9: world.servers.clean: Clean() raised KeyError: 'config' ("),
    "a file that ends the process": (changed("clean.py:", "ends.py:"), "ends.py does not load: SystemExit: 3 ("),
    "a file that does not import": (changed("clean.py:", "imports.py:"), "imports.py does not load: ModuleNotFoundError: No module named 'nowhere_to_be_found' ("),
    "payloads that end": (changed("payload: words", 'payload: "sends.py:few"'), "payloads of main: few yielded only 1, but the job needs more ("),
    "payloads of None": (changed("payload: words", 'payload: "sends.py:none"'), "payloads of main: payload 0 of none cannot be sent: None cannot be a payload"),
    "payloads that fall over": (changed("payload: words", 'payload: "sends.py:falls"'), "payloads of main: falls raised ZeroDivisionError: division by zero ("),
    "a check that falls over": (changed("check: exactly-once, job: main", 'check: custom, run: "checks.py:falls"'), "check falls raised ZeroDivisionError: division by zero ("),
}  # fmt: skip
"""Mistakes that are detected only by running the scenario."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in CLASSES.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def refused(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> str:
    """Return the single line on stderr, after checking that stdout is empty and the exit code is 3."""
    try:
        code = main(arguments)
    except SystemExit as ends:
        code = int(ends.code or 0)
    output = capsys.readouterr()
    assert (code, output.out) == (3, "") and output.err.count("\n") == 1, output
    assert "Traceback" not in output.err and len(output.err) < 1000
    return output.err


def test_baseline_file_is_valid_in_every_encoding(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The other tests therefore fail only because of the mistake that they introduce."""
    file = folder / "good.yaml"
    on_windows = GOOD.replace("\n", "\r\n")
    for data in (GOOD.encode(), on_windows.encode("utf-8-sig"), on_windows.encode("utf-16")):
        file.write_bytes(data)
        assert main(["scenario", "check", str(file)]) == 0 and main(["simulate", str(file)]) == 0


@pytest.mark.parametrize("mistake", BOTH)
def test_mistake_in_a_file_is_one_line(mistake: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Checking and running the file both report the file, line, key and expected value."""
    data, expected = BOTH[mistake]
    file = folder / "x.yaml"
    file.write_bytes(data)
    for subcommand, arguments in (("scenario", ["scenario", "check"]), ("simulate", ["simulate"])):
        output = refused([*arguments, str(file)], capsys)
        assert output.startswith(f"palm {subcommand}: {file}:") and expected in output, output


@pytest.mark.parametrize("mistake", RUNNING)
def test_runtime_mistake_is_one_line(mistake: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The error gives the line in the user's file, if there is one."""
    data, expected = RUNNING[mistake]
    file = folder / "x.yaml"
    file.write_bytes(data)
    output = refused(["simulate", str(file)], capsys)
    assert output.startswith("palm simulate: ") and expected in output, output


@pytest.mark.parametrize("kind", ["a directory", "nothing", "a loop", "a name that is too long"])
def test_unreadable_file_is_reported_with_the_cause(
    kind: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = folder / ("x" * 300 if kind == "a name that is too long" else "x.yaml")
    if kind == "a directory":
        file.mkdir()
    elif kind == "a loop":
        file.symlink_to(file)
    for arguments in (["scenario", "check"], ["simulate"]):
        assert f"{file}: cannot be read: " in refused([*arguments, str(file)], capsys)


def test_misspelled_file_name_suggests_the_closest_in_its_folder(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "good.yaml").write_text(GOOD)
    output = refused(["simulate", str(folder / "good.yml")], capsys)
    assert "good.yml: cannot be read: No such file or directory (did you mean 'good.yaml'?)" in output


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["simulate", "x", "--seeds", "5..1"], "'5..1' is an empty range: the first seed is greater than the last"),
        (["simulate", "x", "--seeds", "1..9999999999999"], "has more than 1000000 seeds: split the range"),
        (["simulate", "x", "--seeds", "5"], "'5' is not a range of seeds, such as 1..200"),
        (["simulate", "x", "--seed", "-1"], "'-1' is not a seed (a non-negative integer)"),
        (["simulate", "x", "--seed", "1", "--seeds", "1..2"], "not allowed with"),
        (["simulate", "x", "--jobs", "0"], "'0' is not a number of processes from 1 to 256"),
        (["simulate", "x", "--shrink-for", "soon"], "'soon' is not a number of seconds from 1 to"),
        (["simulate", "x", "--world", "moon"], "invalid choice: 'moon'"),
        (["simulate", "x", "--shrnk"], "unrecognized arguments: --shrnk"),
        (["simulate"], "the following arguments are required: scenario"),
        (["scenario"], "the following arguments are required: ACTION"),
        (["scenario", "chekc", "x"], "invalid choice: 'chekc' (did you mean 'check'?); choose from check, "),
        (["plan", "x"], "the following arguments are required: --vary"),
        (["calibrate"], "the following arguments are required: recording"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_invalid_command_line_is_one_line(
    arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exit code is 3, because 2 means an inconclusive verdict."""
    output = refused(arguments, capsys)
    assert expected in output and "--help" in output
