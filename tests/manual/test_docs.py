"""Checks the manual: its links resolve, its examples run, and the commands and messages that it quotes exist."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
import sys
import tokenize
import tomllib
from functools import cache
from io import StringIO
from itertools import chain
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy
import pytest

import palm
from palm.cli.main import make_parser
from palm.cli.subcommands import SUBCOMMANDS
from palm.process.palm_command import environment
from palm.runtime.user_code.declarations.signatures import default_name
from palm.scenario.run.simulation import run
from palm.scenario.scenario import parse, schema
from palm.testing import Simulation
from tests.support import forked
from tests.support.cluster import cluster
from tests.support.recipe_outputs import RECIPE_OUTPUTS, record_outputs
from tools import api

ROOT = Path(__file__).parents[2]
PAGES = [
    *sorted(ROOT.glob("*.md")),
    *(ROOT / folder / "README.md" for folder in ("examples", "java", "javascript", "protos")),
    *sorted((ROOT / "docs").rglob("*.md")),
]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ +(.+)$", re.MULTILINE)
_CODE = re.compile(r"`(palm [^`]+)`")


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def blocks(page: Path, *kinds: str) -> list[str]:
    return [text for kind, text in _BLOCK.findall(page.read_text(encoding="utf-8")) if kind in kinds]


def prose(page: Path) -> str:
    return _BLOCK.sub("", page.read_text(encoding="utf-8"))


@cache
def anchors(page: Path) -> set[str]:
    """Return a page's heading anchors as GitHub generates them."""
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in _HEADING.findall(prose(page))}


# -- links ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_lead_to_files_and_headings_that_exist(page: Path) -> None:
    """External links are not checked."""
    broken = []
    for link in _LINK.findall(prose(page)):
        if re.match(r"[a-z]+:", link):
            continue
        file, _, anchor = link.partition("#")
        target = (page.parent / file).resolve() if file else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_contents_lead_to_every_page() -> None:
    """The website builds its sidebar from these links."""
    docs = ROOT / "docs"
    pages = [*docs.glob("*.md"), *docs.glob("internals/*.md")]
    linked = set(_LINK.findall(prose(docs / "index.md")))
    assert {str(page.relative_to(docs)) for page in pages} - linked == {"index.md"}
    assert "docs/index.md" in _LINK.findall(prose(ROOT / "README.md"))


# -- Python -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_python_compiles(page: Path) -> None:
    """This includes the blocks that no other test runs."""
    for text in blocks(page, "python", "py"):
        compile(text, name_of(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


RUN = [
    "streams",
    "sources-and-sinks",
    "direct-jobs",
    "file-jobs",
    "servers",
    "functions",
    "payloads",
    "middleware",
    "named-jobs",
    "tasks",
    "clients",
    "store",
    "recipes",
    "tables",
    "from-pylm",
    "from-celery-dask-ray",
    "from-beam-spark",
]
"""Pages whose `python` blocks are run in order, in one namespace. Blocks marked `py` are only compiled."""


class FakeModel:
    """Stands in for the model of recipes.md, which would need torch and a download."""

    def __init__(self, name: str) -> None:
        pass

    def encode(self, texts: list[str], show_progress_bar: bool) -> numpy.ndarray:
        return numpy.zeros((len(texts), 384), "float32")


def expected_values(text: str) -> dict[int, object]:
    """Map line numbers to the literal values in their trailing comments."""
    found = {}
    for token in tokenize.generate_tokens(StringIO(text).readline):
        if token.type == tokenize.COMMENT and token.line[: token.start[1]].strip():
            try:
                found[token.start[0]] = ast.literal_eval(token.string.lstrip("# "))
            except (SyntaxError, ValueError):
                continue  # an ordinary comment
    return found


@pytest.mark.parametrize("name", RUN)
def test_examples_return_the_values_in_their_comments(name: str, caplog: pytest.LogCaptureFixture) -> None:
    written = run_examples(name, blocks(ROOT / "docs" / f"{name}.md", "python"))
    assert written == RECIPE_OUTPUTS.get(name, {})
    warnings = [record.getMessage() for record in caplog.records if record.name == "palm.client.data"]
    announced = 1 if name in ("file-jobs", "from-beam-spark") else 0  # a correction in two layers, and a join
    assert len(warnings) == announced, warnings


def run_examples(name: str, texts: list[str]) -> dict[str, list[str]]:
    """Start each server class on the page in the simulator, under its default name. Return the rows in each sink."""
    module = ModuleType(f"docs_{name}")  # where type hints are looked up
    space: dict[str, Any] = vars(module)
    space.update({name: getattr(palm, name) for name in palm.__all__}, palm=palm)
    checked = 0
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=1) as sim:
        patch.setitem(sys.modules, module.__name__, module)
        patch.setitem(sys.modules, "sentence_transformers", SimpleNamespace(SentenceTransformer=FakeModel))
        space["client"] = sim.client(timeout=60)
        written = record_outputs(space["client"], patch)
        for text in texts:
            values = expected_values(text)
            for statement in ast.parse(text).body:
                code = ast.unparse(statement)
                if isinstance(statement, ast.Expr) and statement.end_lineno in values:
                    assert eval(code, space) == values[statement.end_lineno], code
                    checked += 1
                    continue
                exec(code, space)
                made = space.get(statement.name) if isinstance(statement, ast.ClassDef) else None
                if made is not None and issubclass(made, palm.RegisteredServer):
                    sim.serve(made, name=default_name(made.__name__), instances=2, service_s=0.001, allow_files=["/"])
    assert checked
    return written


def test_the_server_of_the_readme_answers_its_call(tmp_path: Path) -> None:
    readme = ROOT / "README.md"
    (tmp_path / "likes.py").write_text(blocks(readme, "python")[0], encoding="utf-8")
    [call] = [line for text in blocks(readme, "sh") for line in text.splitlines() if line.startswith("palm call")]
    with cluster() as made:
        made.serve(script=str(tmp_path / "likes.py"))
        variables = {**environment(), "PALM_ETCD": made.endpoint}
        command = [sys.executable, "-m", *shlex.split(call, comments=True)]
        done = forked.run(command, env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "1", "")


def test_the_asyncio_example_of_the_clients_page_runs(tmp_path: Path) -> None:
    page = ROOT / "docs" / "clients.md"
    (program,) = [text for text in blocks(page, "py") if "AsyncClient" in text]
    (tmp_path / "server.py").write_text("import palm\nfrom palm import RegisteredServer\n" + blocks(page, "python")[0])
    (tmp_path / "client.py").write_text("from palm import AsyncClient\n" + program)
    with cluster() as made:
        made.serve(script=str(tmp_path / "server.py"))
        variables = {**environment(), "PALM_ETCD": made.endpoint}
        done = forked.run([sys.executable, str(tmp_path / "client.py")], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "ONE\nTWO\nTHREE\n", "")


def test_examples_of_the_testing_page_pass() -> None:
    space: dict[str, Any] = {"__name__": "docs_testing"}
    for text in blocks(ROOT / "docs" / "testing.md", "python"):
        exec(text.replace("@explore", "@explore(budget_s=0.3)"), space)
    tests = [test for name, test in space.items() if name.startswith("test_")]
    assert len(tests) == 3
    for test in tests:
        test()


def test_example_of_the_page_on_simulated_services_passes() -> None:
    (text,) = blocks(ROOT / "docs" / "simulated-services.md", "python")
    space: dict[str, Any] = {"__name__": "docs_services"}
    exec(text, space)
    space["test_a_cached_price_is_served_while_the_catalog_is_down"]()


# -- the reference ----------------------------------------------------------------------------------------------------


def test_the_index_leads_to_every_page_of_the_reference() -> None:
    """The website builds its sidebar from these links."""
    linked = set(_LINK.findall(prose(ROOT / "docs" / "api.md")))
    assert {f"reference/{page.name}" for page in api.REFERENCE.glob("*.md")} <= linked


@pytest.mark.parametrize("page", sorted(api.REFERENCE.glob("*.md")), ids=name_of)
def test_each_heading_of_the_reference_has_its_own_anchor(page: Path) -> None:
    assert len(anchors(page)) == len(_HEADING.findall(prose(page)))


def test_reference_lists_every_option_under_its_command(parser: argparse.ArgumentParser) -> None:
    def options_of(command: argparse.ArgumentParser) -> set[str]:
        own = re.findall(r"--[\w-]+", command.format_usage())
        return set(own).union(*map(options_of, subcommands_of(command).values()))

    def options_in(tables: str) -> set[str]:
        return set(re.findall(r"--[\w-]+", " ".join(re.findall(r"(?m)^\| `(.*?)`", tables))))

    head, *entries = api.commands.text().split("\n### palm ")
    cluster_options, common_options = head.split("\n## Common options")
    for (name, command), entry in zip(subcommands_of(parser).items(), entries, strict=True):
        listed = options_in(entry + cluster_options if "#cluster-options" in entry else entry)
        linked = set(re.findall(r"\[`(--[\w-]+)`\]\(#common-options\)", entry)) & options_in(common_options)
        assert options_of(command) <= listed | linked, name


def test_reference_shows_the_types_of_methods_and_properties() -> None:
    page = api.pages()[api.REFERENCE / "message.md"]
    assert "set_progress(value: Any) -> None" in page
    assert "deadline_s: float | None" in page


def test_generated_pages_are_up_to_date() -> None:
    """Regenerate them with `python -m tools.api`."""
    assert [name_of(page) for page, text in api.pages().items() if page.read_text(encoding="utf-8") != text] == []


# -- scenarios --------------------------------------------------------------------------------------------------------

SCENARIOS = ROOT / "docs" / "scenarios.md"


def schema_terms(shape: object) -> set[str]:
    """Return every key and enum value of a JSON Schema."""
    if isinstance(shape, list):
        return set().union(*map(schema_terms, shape))
    if not isinstance(shape, dict):
        return set()
    words = {one for one in [*shape.get("enum", []), shape.get("const")] if isinstance(one, str)}
    if isinstance(shape.get("properties"), dict):
        words |= set(shape["properties"])
        return words | schema_terms([*shape["properties"].values(), {**shape, "properties": None}])
    return words | schema_terms([one for key, one in shape.items() if key not in ("enum", "const")])


def test_reference_documents_the_whole_schema_of_scenarios() -> None:
    """Every key, action, check and event is mentioned."""
    section = prose(api.REFERENCE / "scenarios.md")
    mentioned = set(re.findall(r"[\w./-]+", " ".join(re.findall(r"`([^`]+)`", section))))
    assert schema_terms(schema()) - mentioned == set()


def test_example_of_the_scenarios_page_passes() -> None:
    (text,) = blocks(SCENARIOS, "yaml")
    result = run(parse(text, str(ROOT / "scenario.yaml")), 1)
    assert result.verdict.name == "HOLDS", result


def test_script_and_chaos_of_the_scenarios_page_fit_its_example() -> None:
    (example,) = blocks(SCENARIOS, "yaml")
    without_script = example.partition("script:")[0] + "expect: {finally: [{check: exactly-once, job: main}]}\n"
    alternatives = [text for text in blocks(SCENARIOS, "text") if text.startswith(("script:", "chaos:"))]
    assert len(alternatives) == 2
    for alternative in alternatives:
        parse(without_script + alternative, str(ROOT / "scenario.yaml"))


# -- the command line -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def parser() -> argparse.ArgumentParser:
    return make_parser(SUBCOMMANDS)


def subcommands_of(of: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    groups = [action for action in of._actions if isinstance(action, argparse._SubParsersAction)]
    return dict(groups[0].choices) if groups else {}


def unknown_names(line: str, at: argparse.ArgumentParser) -> list[str]:
    """Return the subcommands and options in a command line that do not exist."""
    wrong = []
    words = [word for word in shlex.split(line.partition(" # ")[0])[1:] if word not in ("...", "|")]
    if words and not words[0].startswith("-") and words[0] not in subcommands_of(at):
        return words[:1]
    for word in words:
        below = subcommands_of(at)
        if word in below:
            at = below[word]
        elif re.match(r"--?[a-z]", word) and word.partition("=")[0] not in {*at._option_string_actions, "--version"}:
            wrong.append(word)
    return wrong


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_quoted_subcommands_and_options_exist(page: Path, parser: argparse.ArgumentParser) -> None:
    """This covers every `palm ...` in the text and in shell blocks."""
    lines = [re.split(r"[;|&>]", line)[0] for text in blocks(page, "sh") for line in text.splitlines()]
    commands = [line for line in lines if line.startswith("palm ")] + _CODE.findall(prose(page))
    assert {line: wrong for line in commands if (wrong := unknown_names(line, parser))} == {}


# -- error messages ---------------------------------------------------------------------------------------------------


@cache
def strings_in(source: str) -> str:
    """Return the constants of a module, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)


def is_in_a_string(fragment: str, sources: list[str]) -> bool:
    """Return whether a module has `fragment` in a string. Parsing is slow, so the likeliest modules come first."""
    words = sorted(re.findall(r"\w+", fragment), key=len, reverse=True)
    verbatim = (source for source in sources if fragment in source)
    wrapped = (source for source in sources if all(word in source for word in words))
    return any(fragment in strings_in(source) for source in chain(verbatim, wrapped))


def test_troubleshooting_quotes_messages_that_exist() -> None:
    """The text around each `<placeholder>` must occur in a string of PALM's source code."""
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "palm").rglob("*.py")]
    quotes = blocks(ROOT / "docs" / "troubleshooting.md", "text")
    fragments = [fragment for quote in quotes for fragment in re.split(r"<\w+>", quote.strip())]
    assert quotes and [fragment for fragment in fragments if not is_in_a_string(fragment, sources)] == []


def test_reference_explains_every_exported_exception() -> None:
    explained = set(_HEADING.findall(prose(api.REFERENCE / "errors.md")))
    values = {name: getattr(palm, name) for name in palm.__all__}
    exceptions = {name for name, value in values.items() if isinstance(value, type) and issubclass(value, Exception)}
    assert len(exceptions) > 20 and exceptions - explained == set()


def test_exceptions_that_the_manual_names_can_be_imported_from_palm() -> None:
    """Internals pages do not count, because users do not catch what only they name."""
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *api.REFERENCE.glob("*.md")]
    manual = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    named = set(re.findall(r"(?:`|palm\.|errors\.|except )(\w+)", manual))
    exceptions = {name for name, value in vars(palm.errors).items() if is_exception_of_palm(value)}
    assert "BadRequest" in named & exceptions
    assert (named & exceptions) - set(palm.__all__) == set()


def is_exception_of_palm(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception) and value.__module__ == "palm.errors"


# -- statements that the code decides ---------------------------------------------------------------------------------


def test_pages_name_the_supported_versions_of_python() -> None:
    versions = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text())
    claims = {claim for page in PAGES for claim in re.findall(r"needs? Python (3\.\d+ \w+ [\w.]*\w)", prose(page))}
    assert claims == {f"{versions[0]} to {versions[-1]}"}


def test_method_explains_only_benchmarks_that_have_a_row() -> None:
    """A paragraph that begins with a benchmark's name is in the section with its figures."""
    sections = prose(ROOT / "docs" / "performance.md").split("\n## ")
    explained = [(name, section) for section in sections for name in re.findall(r"\n\n`(\w+)`", section)]
    assert explained
    assert [name for name, section in explained if f"| `{name}` |" not in section] == []


def test_architecture_lists_the_layers_that_are_enforced() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    enforced = [layer.replace("palm.", "") for layer in contracts[0]["layers"] if "palm.errors" not in layer]
    assert blocks(ROOT / "ARCHITECTURE.md", "text")[1].splitlines() == enforced


def test_named_jobs_have_one_name() -> None:
    files = [*PAGES, *(ROOT / "palm").rglob("*.py"), *(ROOT / "scenarios").rglob("*.py")]
    assert [name_of(file) for file in files if re.search(r"(?i)durable\s+job", file.read_text(encoding="utf-8"))] == []
