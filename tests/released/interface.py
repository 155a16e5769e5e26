"""Add the documented names, signatures and commands of this checkout to `interface.txt`, after a release.

Run it as `python -m tests.released.interface`. It never removes a line.
"""

from __future__ import annotations

import argparse
import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import Any, Iterator

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS
from tools import api

LISTING = Path(__file__).with_name("interface.txt")
REFERENCE = Path(palm.__file__).parents[1] / "docs" / "api.md"


def resolve(path: str) -> Any:
    """Return the object at a dotted path. A class method becomes its function, whose signature includes `cls`."""
    value = palm
    for name in path.split(".")[1:]:
        if inspect.ismodule(value) and not hasattr(value, name):
            import_module(f"{value.__name__}.{name}")
        value = getattr(value, name)
    return getattr(value, "__func__", value)


def commands(parser: argparse.ArgumentParser, path: str = "") -> dict[str, list[str]]:
    """Return the arguments and options of each subcommand."""
    words: dict[str, list[str]] = {path: []}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subcommand, below in action.choices.items():
                words |= commands(below, f"{path} {subcommand}".strip())
        else:
            words[path] += action.option_strings or [action.dest]
    return words


def documented_names() -> Iterator[str]:
    """Yield each entry of the API reference, with its signature if the page shows one, and its class's attributes."""
    module = ""
    first_topic_without_names = next(iter(api.MODULE_TOPICS))
    page = REFERENCE.read_text().partition(f"\n## {first_topic_without_names}\n")[0]
    for entry in re.split(r"(?m)^(?=#{2,4} )", page)[1:]:
        level, heading, body = re.split(r" |\n\n", entry, maxsplit=2)
        if level == "##":
            module = "palm.testing" if heading == "Testing" else "palm"
            continue
        path = f"{module}.{heading}"
        value = resolve(path)
        yield path + (_parameters(value) if body.startswith("```text") else "")
        attributes = body.partition("**Attributes**")[2]
        yield from (f"{path}.{name}" for name in re.findall(r"(?m)^- `(\w+)`", attributes) if hasattr(value, name))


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
    lines = dict.fromkeys([*LISTING.read_text().splitlines(), *documented_names(), *usage])
    LISTING.write_text("".join(f"{line}\n" for line in lines))
