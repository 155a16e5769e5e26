"""The fixtures and helpers of `palm.testing` take the arguments that the manual gives them."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from contextlib import suppress
from textwrap import dedent

import palm
import palm.testing
from palm.testing import Simulation, simulate
from tests.support.pages import DOCS, code_blocks


class Echo(palm.RegisteredServer):
    def echo(self, payload):
        return payload


def test_palm_sim_takes_each_argument_of_simulate(palm_sim):
    _, *options = inspect.signature(simulate).parameters.values()
    assert palm_sim(Echo).client().call("echo.echo", b"a") == b"a"
    sim = palm_sim(Echo, **{option.name: option.default for option in options} | {"seed": 7})
    assert sim.cluster.world.kernel.seed == 7


def calls_in(page: str) -> Iterator[ast.Call]:
    blocks = [block for language, block in code_blocks(page) if language in ("py", "python")]
    for code in blocks + re.findall(r"`([^`\n]+)`", page):
        with suppress(SyntaxError):  # a command or a signature
            yield from (node for node in ast.walk(ast.parse(dedent(code).lstrip("@"))) if isinstance(node, ast.Call))


def test_each_call_in_the_manual_fits_its_signature():
    """This covers inline code, and the blocks that no test runs."""
    helpers = {name: getattr(palm.testing, name) for name in palm.testing.__all__} | {"palm_sim": simulate}
    checked, wrong = 0, []
    for page in [DOCS.parent / "README.md", *DOCS.rglob("*.md")]:
        for call in calls_in(page.read_text(encoding="utf-8")):
            owner, _, name = ast.unparse(call.func).rpartition(".")
            if owner == "sim":
                function, arguments = getattr(Simulation, name), ["self", *call.args]
            elif owner in ("", "palm.testing") and name in helpers:
                function, arguments = helpers[name], call.args
            else:
                continue
            checked += 1
            try:
                inspect.signature(function).bind_partial(*arguments, **{key.arg: 0 for key in call.keywords if key.arg})
            except TypeError as error:
                wrong.append(f"{page.name}: {ast.unparse(call)}: {error}")
    assert checked > 0 and wrong == []
