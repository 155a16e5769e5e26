"""Every public class, function and method has a complete docstring, so that the reference is complete."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import pytest

import palm
from palm.testing import Simulation
from tests.released.manual.interface import documented_names
from tools import api

SEE_TWIN = re.compile(r"See\s+`(\w+)\.(\w+)`")
"""An asyncio method may refer to its blocking twin instead of repeating the sections."""


def public() -> Iterator[tuple[str, Any]]:
    for name, value in api.public_values().items():
        if inspect.isclass(value) or inspect.isfunction(value):
            yield name, value
            yield from ((f"{name}.{member}", method) for member, method in api.members(value))


def parameters(value: Any) -> list[str]:
    return [name for name in inspect.signature(value).parameters if name not in ("self", "cls") and name[0] != "_"]


def problems(name: str, value: Any) -> Iterator[str]:
    if not value.__doc__:
        yield "no docstring"
        return
    if isinstance(value, api.PROPERTIES) or name in api.NOT_CONSTRUCTED:
        return
    if inspect.isclass(value) and issubclass(value, Exception):
        return
    twin = SEE_TWIN.search(value.__doc__)
    documented = getattr(getattr(palm, twin[1], None), twin[2], value) if twin and not api.sections(value) else value
    sections = api.sections(palm.Client if value is palm.AsyncClient else documented)
    listed = "\n".join(sections.get(title, "") for title in ("Args", "Attributes"))
    described = {name.strip("*") for names, _ in api.ITEM.findall(listed) for name in names.split(", ")}
    yield from (f"{parameter} is not in Args" for parameter in parameters(value) if parameter not in described)
    if inspect.isclass(value):
        return
    yield from (f"{parameter} is in Args but is not a parameter" for parameter in described - set(parameters(value)))
    if not str(value.__annotations__.get("return")).endswith("None") and not {"Returns", "Yields"} & set(sections):
        yield "no Returns"
    body = ast.parse(textwrap.dedent(inspect.getsource(value)))
    if any(isinstance(node, ast.Raise) and node.exc for node in ast.walk(body)) and "Raises" not in sections:
        yield "no Raises"


def test_public_docstrings_have_args_returns_and_raises() -> None:
    assert {name: found for name, value in public() if (found := list(problems(name, value)))} == {}


def test_an_incomplete_docstring_is_reported() -> None:
    def divide(top: int, bottom: int) -> float:
        """Divide.

        Args:
            top: The numerator.
            base: The denominator.
        """
        if not bottom:
            raise ValueError("bottom is zero")
        return top / bottom

    expected = ["bottom is not in Args", "base is in Args but is not a parameter", "no Returns", "no Raises"]
    assert list(problems("divide", divide)) == expected


def test_args_come_before_rare_rules() -> None:
    """A tooltip shows about 20 lines. Paragraphs may also follow the sections."""
    docstrings = {name: inspect.getdoc(value) or "" for name, value in public()}
    openings = {name: text.partition("\nArgs:")[0] for name, text in docstrings.items() if "\nArgs:" in text}
    assert openings and [name for name, text in openings.items() if text.count("\n") > 20] == []


def test_a_public_name_without_a_topic_is_reported() -> None:
    with pytest.raises(LookupError, match="Novelty is public but has no topic"):
        api.group_by_topic({"Client": palm.Client, "Novelty": object})


def test_every_public_name_has_one_entry() -> None:
    text = "".join(text for page, text in api.pages().items() if page.stem in api.TOPICS)
    assert sorted(re.findall(r"(?m)^## ([\w.]+)", text)) == sorted(api.public_values())


def test_names_for_the_next_release_are_those_of_the_reference() -> None:
    recorded = {line.partition("(")[0] for line in documented_names()}
    assert {"palm.Client.call", "palm.BadRequest", "palm.django.task", "palm.testing.explore"} <= recorded


def test_reference_shows_no_internals() -> None:
    text = "".join(api.pages().values())
    assert re.findall(r"ForwardRef|<class '|typing\.Any|Internal:|--\w+ \('", text) == []


def test_examples_in_docstrings_compile() -> None:
    for name, value in public():
        compile(api.sections(value).get("Example", ""), name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_job_exposes_only_its_documented_members() -> None:
    with Simulation(seed=1) as sim:
        job = sim.client().job([], "text.upper")
    assert [name for name in dir(job) if not name.startswith("_")] == [
        "cancel",
        "dead_letters",
        "emitted",
        "ledger",
        "wait",
    ]


def test_simulation_exposes_only_its_documented_methods() -> None:
    methods = {name for name, value in vars(Simulation).items() if hasattr(value, "__get__") and name[0] != "_"}
    assert methods == {name for name, _ in api.members(Simulation)}
