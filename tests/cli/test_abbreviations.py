"""No command accepts an abbreviated option, or takes one for a positional argument."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

import pytest

from palm.cli.main import make_parser
from palm.cli.run import make_script_parser
from palm.cli.subcommands import SUBCOMMANDS


def parsers_in(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                yield from parsers_in(subparser)


def test_no_parser_allows_abbreviations_or_hides_one() -> None:
    for parser in [*parsers_in(make_parser(SUBCOMMANDS)), make_script_parser("shop")]:
        assert not parser.allow_abbrev, parser.prog
        hidden = [name for one in parser._actions if one.help == argparse.SUPPRESS for name in one.option_strings]
        for name in hidden:
            assert [option for option in parser._option_string_actions if option.startswith(name)] == [name]


@pytest.mark.parametrize("line", ["call a.b", "call a.b text", "store set shop key", "run a.py", "tasks cancel a"])
def test_abbreviation_is_an_error_and_never_an_argument(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    words = line.split()
    root = make_parser(words[:1], lists_all=False)
    *_, parser = (one for one in parsers_in(root) if f"palm {line} ".startswith(f"{one.prog} "))
    options = parser._option_string_actions
    abbreviations = {name[:length] for name in options for length in range(3, len(name))} - options.keys()
    assert abbreviations
    for name in abbreviations:
        for written in [name], [name, "1"], [f"{name}=1"], [f"{name}=two words"]:
            with pytest.raises(SystemExit) as stopped:
                root.parse_args([*words, *written])
            assert stopped.value.code == 2, written
    capsys.readouterr()


@pytest.mark.parametrize("words", [["--", "--time"], ["-5 degrees"], ["--time flies"], ["--other=two words"]])
def test_text_may_still_begin_with_a_dash(words: list[str]) -> None:
    assert make_parser(["call"]).parse_args(["call", "a.b", *words]).text == words[-1]


def test_only_needs_a_function() -> None:
    for words in ["hall.py", "--only"], ["--only", "hall.py"]:
        with pytest.raises(SystemExit):
            make_parser(["check"]).parse_args(["check", *words])


def test_django_worker_refuses_an_abbreviation() -> None:
    worker = pytest.importorskip("palm.django.management.commands.palm_worker")
    parser = worker.Command().create_parser("manage.py", "palm_worker")
    assert parser.parse_args(["--concurrency", "2"]).concurrency == 2
    for words in ["--conc", "2"], ["--no"]:
        assert parser.parse_known_args(words)[1] == words
