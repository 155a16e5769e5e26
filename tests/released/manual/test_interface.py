"""The previous release's names, signatures and options in `interface.txt` still exist, except for intended breaks."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator

import pytest

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS
from tests.released.manual.breaks import BREAKS
from tests.released.manual.interface import LISTING, commands, documented_names, exists, resolve

LINES = LISTING.read_text().splitlines()
NAMES = [line for line in LINES if not line.startswith("$")]
COMMANDS = [line.removeprefix("$ palm ").split(": ") for line in LINES if line.startswith("$")]


def changed_parameters(before: inspect.Signature, now: inspect.Signature) -> Iterator[str]:
    """Yield each parameter that is gone, has moved, has another default or is now required.

    A default of `...` matches any.
    """
    for index, (name, one) in enumerate(before.parameters.items()):
        same = now.parameters.get(name)
        if same is None or same.kind is not one.kind:
            yield name
            continue
        has_moved = one.kind < one.KEYWORD_ONLY and list(now.parameters).index(name) != index
        has_other_default = one.default not in (..., one.empty) and repr(one.default) != repr(same.default)
        if has_moved or has_other_default or (is_required(same) and not is_required(one)):
            yield name
    yield from (name for name, one in now.parameters.items() if name not in before.parameters and is_required(one))


def is_required(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not is_variadic


def changed_names() -> Iterator[str]:
    for line in NAMES:
        path, has_signature, parameters = line.removesuffix(")").partition("(")
        if not exists(path):
            yield path
        elif has_signature:
            before, now = inspect.signature(eval(f"lambda {parameters}: 0")), inspect.signature(resolve(path))
            yield from (f"{path}({name})" for name in changed_parameters(before, now))


def removed_options() -> list[str]:
    now = commands(make_parser(SUBCOMMANDS))
    return [f"{name} {word}" for name, words in COMMANDS for word in words.split() if word not in now.get(name, ())]


def test_only_the_listed_names_parameters_and_options_have_changed() -> None:
    assert len(NAMES) > 300 and len(COMMANDS) > 20
    listed = {entry for intended in BREAKS.values() for entry in intended.removed}
    assert {*changed_names(), *removed_options()} == listed


@pytest.mark.parametrize(
    ("now", "changed"),
    [
        (lambda a, b=1, new=0, *, c=2: 0, set()),
        (lambda a, b=1: 0, {"c"}),
        (lambda a, b=3, *, c=2: 0, {"b"}),
        (lambda a, new=0, b=1, *, c=2: 0, {"b"}),
        (lambda a, b=1, *, c, new: 0, {"c", "new"}),
    ],
)
def test_changes_of_a_signature_are_noticed(now: Callable[..., int], changed: set[str]) -> None:
    assert set(changed_parameters(inspect.signature(lambda a, b=1, *, c=2: 0), inspect.signature(now))) == changed


def test_names_of_the_next_release_can_be_recorded() -> None:
    """Only a release runs this code, so a new layout of the API reference could break it unnoticed."""
    paths = {line.partition("(")[0] for line in documented_names()}
    assert {"palm.Client.call", "palm.testing.explore", "palm.Outcome.error"} <= paths


def test_dir_lists_lazily_loaded_names() -> None:
    """Prompts and notebooks use `dir` for completion, even before anything is loaded."""
    assert set(palm.__all__) <= set(dir(palm))
