"""Every name, signature and option of every release, as listed in `interface.txt`, still exists."""

from __future__ import annotations

import inspect

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS
from tests.released.interface import LISTING, commands, documented_names, resolve

LINES = LISTING.read_text().splitlines()
NAMES = [line for line in LINES if not line.startswith("$")]
COMMANDS = [line.removeprefix("$ palm ").split(": ") for line in LINES if line.startswith("$")]


def broken(before: inspect.Signature, now: inspect.Signature) -> list[str]:
    """List the signature changes that could break a valid call. A default of `...` matches any, and new defaults are
    allowed.
    """
    problems = []
    positional = [name for name, one in before.parameters.items() if one.kind < one.KEYWORD_ONLY]
    if list(now.parameters)[: len(positional)] != positional:
        problems.append(f"the first parameters are no longer {positional}")
    for name, one in before.parameters.items():
        same = now.parameters.get(name)
        if same is None or same.kind is not one.kind:
            problems.append(f"{name} is gone, or is passed differently")
        elif one.default not in (..., one.empty) and repr(one.default) != repr(same.default):
            problems.append(f"{name} is {same.default!r} by default")
    new = [parameter for name, parameter in now.parameters.items() if name not in before.parameters]
    return problems + [f"{one.name} is now required" for one in new if is_required(one)]


def is_required(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not is_variadic


def test_signatures_are_compatible() -> None:
    """Parameters keep their names, order and defaults, and new ones are optional."""
    signatures = [line.removesuffix(")").split("(", 1) for line in NAMES if "(" in line]
    assert len(signatures) > 200
    assert not [
        f"{path}: {problem}"
        for path, parameters in signatures
        for problem in broken(inspect.signature(eval(f"lambda {parameters}: 0")), inspect.signature(resolve(path)))
    ]


def test_released_names_still_exist() -> None:
    """This covers classes, attributes, errors and entry kinds."""
    plain = [line for line in NAMES if "(" not in line]
    for line in plain:
        resolve(line)  # raises AttributeError or ImportError
    assert len(plain) > 100


def test_names_of_the_next_release_can_be_recorded() -> None:
    """Only a release runs this code, so a new layout of the API reference could break it unnoticed."""
    paths = {line.partition("(")[0] for line in documented_names()}
    assert {"palm.Client.call", "palm.testing.explore", "palm.Outcome.error"} <= paths


def test_released_command_options_still_exist() -> None:
    now = commands(make_parser(SUBCOMMANDS))
    assert len(COMMANDS) > 20
    assert not [f"{name} {word}" for name, words in COMMANDS for word in words.split() if word not in now[name]]


def test_dir_lists_lazily_loaded_names() -> None:
    """Prompts and notebooks use `dir` for completion, even before anything is loaded."""
    assert set(palm.__all__) <= set(dir(palm))
