"""`palm scenario` checks files without running them, and generates their schema from the parser."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from jsonschema_rs import Draft202012Validator, meta

from palm.cli.main import main
from palm.errors import ScenarioError
from palm.scenario import document, schema
from palm.scenario.scenario import parse
from tests.support.examples import scaled

ROOT = Path(__file__).parents[2]
FILES = sorted(path for path in (ROOT / "scenarios").rglob("*.yaml") if "found" not in path.parts)
VALIDATOR = Draft202012Validator(schema())


def load(text: str) -> Any:
    return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))


@pytest.mark.long
def test_every_scenario_in_the_repository_is_valid(capsys: pytest.CaptureFixture[str]) -> None:
    """The command prints one summary line per file."""
    assert main(["scenario", "check", *map(str, FILES)]) == 0
    assert len(capsys.readouterr().out.splitlines()) == len(FILES)


def test_bad_file_is_one_line_and_other_files_are_still_checked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The line gives the file, line number and problem, and the exit code is 3."""
    bad = tmp_path / "bad.yaml"
    bad.write_text("palm: scenario/2\n")
    assert main(["scenario", "check", str(bad), str(FILES[0])]) == 3
    output = capsys.readouterr()
    assert "bad.yaml:1: palm: expected scenario/1" in output.err and "no other version" in output.err
    assert output.err.count("\n") == 1 and FILES[0].name in output.out


@pytest.mark.parametrize("file", FILES, ids=[path.stem for path in FILES])
def test_schema_accepts_the_repository_scenarios(file: Path) -> None:
    """A third-party validator does the checking."""
    errors = list(VALIDATOR.iter_errors(load(file.read_text())))
    assert not errors, errors[0].message


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("do: crash", "do: crush"),
        ("check: exactly-once", "check: exactly-twice"),
        ("rate: 60/s", "rate: 60"),
        ("at: 3s", "at: 3s, after: {step: die}"),
        ("messages:", "mesages:"),
        ("payload: words", "payload: words, sizes: 1KiB"),
        ("{zone: a}", "{zome: a}"),
        ("lognormal: {p50", "lognormal: {median"),
        ("hosts: [", "host: one, hosts: ["),
        ("do: crash, who", "do: crash, who: half(, whom"),
    ],
)
def test_schema_rejects_what_the_parser_rejects(old: str, new: str) -> None:
    """This covers unknown words and keys, missing units and double triggers, also inside hosts and distributions, which
    editors complete.
    """
    text = (ROOT / "scenarios" / "network" / "old-pipe.yaml").read_text().replace("rate: 80/s", "rate: 60/s")
    assert old in text
    assert not VALIDATOR.is_valid(load(text.replace(old, new, 1)))


WORDS = (
    *("5", "5s", "64KiB", "10%", "0.5", "true", "null", "x", "a b", "up[0]", "one -> two", "cut", "7/s", "-1h"),
    *("[]", "{}", "[x]", "[[a.b]]", "{fixed: 3ms}", "{mix: [{weight: 1, fixed: 1ms}]}", "{chance: 2%}", "{step: a}"),
)


@settings(max_examples=scaled(100))
@given(st.sampled_from(FILES), st.sampled_from(WORDS), st.randoms(use_true_random=False))
def test_schema_accepts_everything_that_the_parser_accepts(file: Path, word: str, random: Random) -> None:
    """An editor must never flag a file that can be run."""
    tree: Any = document.read(file.read_text(), str(file))
    spot = tree
    while True:
        key = random.choice(list(spot) if isinstance(spot, dict) else range(len(spot)))
        if not spot[key] or isinstance(spot[key], str) or random.random() < 0.2:
            break
        spot = spot[key]
    spot[key] = word
    text = document.write(tree)
    try:
        parse(text, str(file))
    except ScenarioError:
        return
    assert VALIDATOR.is_valid(load(text))


def test_schema_descriptions_contain_no_python_reprs() -> None:
    assert "Annotated" not in json.dumps(schema())


def test_schema_is_printed_as_valid_json_schema(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["scenario", "schema"]) == 0
    meta.validate(json.loads(capsys.readouterr().out))
