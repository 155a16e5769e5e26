"""Write the documented names, signatures and commands of this checkout to `interface.txt`, after a release.

Run it as `python -m tests.released.manual.interface`.
"""

from __future__ import annotations

import argparse
import inspect
from importlib import import_module
from pathlib import Path
from typing import Any, Iterator

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS
from tools import api

LISTING = Path(__file__).with_name("interface.txt")


def resolve(path: str) -> Any:
    """Return the object at a dotted path. A class method becomes its function, whose signature includes `cls`."""
    value = palm
    for name in path.split(".")[1:]:
        if inspect.ismodule(value) and not hasattr(value, name):
            import_module(f"{value.__name__}.{name}")
        value = getattr(value, name)
    return getattr(value, "__func__", value)


def exists(path: str) -> bool:
    try:
        resolve(path)
    except (AttributeError, ImportError):
        return False
    return True


def commands(parser: argparse.ArgumentParser, path: str = "") -> dict[str, list[str]]:
    """Return the documented arguments and options of each subcommand."""
    words: dict[str, list[str]] = {path: []}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subcommand, below in action.choices.items():
                words |= commands(below, f"{path} {subcommand}".strip())
        elif action.help != argparse.SUPPRESS:
            words[path] += action.option_strings or [action.dest]
    return words


def documented_names() -> Iterator[str]:
    """Yield each importable name of the reference, with its signature if it shows one, and its class's attributes."""
    values = api.public_values()
    for page, names in api.group_by_topic(values).items():
        if module := api.TOPICS[page].module:
            for name in names:
                yield from _entry(module, name, values[name])


def _entry(module: str, name: str, value: Any) -> Iterator[str]:
    path = f"{module}.{name}"
    yield path + (_parameters(value) if api.has_signature(name, value) else "")
    for attribute, _ in api.ITEM.findall(api.sections(value).get("Attributes", "")):
        if hasattr(value, attribute):
            yield f"{path}.{attribute}"
    for member, method in api.members(value):
        yield from _entry(module, f"{name}.{member}", method)


def _parameters(function: Any) -> str:
    """Format a signature without annotations. Defaults that are not literals become `...`."""
    parameters = []
    for one in inspect.signature(function).parameters.values():
        is_literal = one.default is one.empty or isinstance(one.default, str | bytes | int | float | None)
        default = one.default if is_literal or one.default == () else ...
        parameters.append(one.replace(annotation=one.empty, default=default))
    return str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")


if __name__ == "__main__":
    usage = [f"$ palm {name}: {' '.join(words)}" for name, words in commands(make_parser(SUBCOMMANDS)).items() if name]
    lines = dict.fromkeys([*documented_names(), *usage])
    LISTING.write_text("".join(f"{line}\n" for line in lines))
