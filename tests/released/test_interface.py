"""Every name, signature and option of release 0.1.0, as listed in `interface.txt`, still exists."""

from __future__ import annotations

import argparse
import inspect
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS

LINES = Path(__file__).with_name("interface.txt").read_text().splitlines()
NAMES = [line for line in LINES if not line.startswith("$")]
COMMANDS = dict(line.removeprefix("$ palm ").split(": ") for line in LINES if line.startswith("$"))


def found(path: str) -> Any:
    """Resolve a dotted path such as `palm.errors.BadRequest`, using the longest prefix that is a module."""
    module, _, name = path.partition(".")
    one: Any = import_module(module)
    for part in name.split("."):
        one = getattr(one, part)
    return one


def broken(before: inspect.Signature, now: inspect.Signature) -> list[str]:
    """List the signature changes that could break a valid call. A default of `...` matches any, and new defaults are
    allowed.
    """
    problems = []
    positional = [name for name, parameter in before.parameters.items() if parameter.kind is not parameter.KEYWORD_ONLY]
    if list(now.parameters)[: len(positional)] != positional:
        problems.append(f"its first are {positional} no more")
    for name, one in before.parameters.items():
        same = now.parameters.get(name)
        if same is None or same.kind is not one.kind:
            problems.append(f"{name} is gone, or given otherwise")
        elif one.default not in (..., one.empty) and repr(one.default) != repr(same.default):
            problems.append(f"{name} is {same.default!r} by default")
    new = [parameter for name, parameter in now.parameters.items() if name not in before.parameters]
    return problems + [f"{one.name} is wanted" for one in new if one.default is one.empty]


@pytest.mark.parametrize("line", [line for line in NAMES if "(" in line])
def test_signatures_are_compatible(line: str) -> None:
    """Parameters keep their names, order and defaults, and new ones are optional."""
    path, _, parameters = line.partition("(")
    before = inspect.signature(eval(f"lambda {parameters.removesuffix(')')}: 0"))
    called = found(path)
    function = getattr(called, "__func__", called)  # include `cls`, as the listing does
    assert not broken(before, inspect.signature(function))


def test_released_names_still_exist() -> None:
    """This covers classes, attributes, errors and entry kinds."""
    plain = [line for line in NAMES if "(" not in line]
    for line in plain:
        found(line)  # raises AttributeError
    assert len(plain) > 100


def commands(parser: argparse.ArgumentParser, path: str = "") -> dict[str, set[str]]:
    """Return the arguments and options of each subcommand."""
    words: dict[str, set[str]] = {path: set()}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subcommand, below in action.choices.items():
                words |= commands(below, f"{path} {subcommand}".strip())
        else:
            words[path].update(action.option_strings or [action.dest])
    return words


def test_released_command_options_still_exist() -> None:
    now = commands(make_parser(SUBCOMMANDS))
    assert len(COMMANDS) > 20
    assert not {
        subcommand: gone for subcommand, words in COMMANDS.items() if (gone := set(words.split()) - now[subcommand])
    }


def test_dir_lists_lazily_loaded_names() -> None:
    """Prompts and notebooks use `dir` for completion, even before anything is loaded."""
    assert set(palm.__all__) <= set(dir(palm))
