"""Enforces the project's mechanical rules: import layers, types, lint, and content that no file may have."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tokenize
from collections.abc import Iterable
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

from tests.support.type_check import run_mypy

ROOT = Path(__file__).resolve().parents[1]
SANS_IO_PACKAGES = ("core", "ports", "runtime")
# Local paths and package registry hosts both tie a file to one machine.
MACHINE_PATH = re.compile(r"(?<![\w.])/(?:work|opt(?!/homebrew)|tmp|root|home)/\w")
PACKAGE_HOST = re.compile(
    r"(?:pypi\.(?:org|io)|pythonhosted\.(?:org)|crates\.(?:io)|npmjs\.(?:org|com)|proxy\.golang\.(?:org)"
    r"|maven\.(?:apache\.)?(?:org)|deb\.debian\.(?:org))"
)
GENERATED_FOLDER = re.compile(r"\..*|__pycache__|build|dist|found|.*\.egg-info")
UNFINISHED = re.compile(r"\b(?:TO" + r"DO|FIX" + r"ME|XX" + r"X|raise NotImplemented" + r"Error)\b")
PAGE = re.compile(r"(?<![\w*{<>-])\w[\w./-]*\.md\b")
CODE = re.compile(r"`((?:palm|tests|tools|bench)/[\w./-]+)`")
NAMES_AFTER_FILE = re.compile(r"`([\w/]+\.py)` (`[\w.]+`(?:, `[\w.]+`)*)")
NAME_BEFORE_FILE = re.compile(r"(`[\w.]+`) in `([\w/]+\.py)`")
INSTALL_BY_NAME = re.compile(
    r"(?:pip3?|pipx|uv|poetry|npm) (?:install|add)\b[^`\n]*?[ '\"]palm(?:[-_]cluster|-client)?(?![\w./-]|\S* @ )"
)
BROAD_EXCEPT = re.compile(r"except(?:\s+\(?(?:.*\W)?(?:Base)?Exception\b[^#]*)?:\s*$")
SUPPRESSION_WITHOUT_REASON = re.compile(r"#\s*(?:type:\s*ignore(?:\[[\w, -]+\])?|noqa(?::\s*[A-Z0-9, ]+)?)\s*$")


@cache
def own_files() -> list[Path]:
    """Return the project's own files, without build output, caches, virtual environments or git's files."""
    files = []
    for at, folders, names in os.walk(ROOT):
        folders[:] = sorted(
            name for name in folders if name in (".ci", ".github") or not GENERATED_FOLDER.fullmatch(name)
        )
        files += [Path(at, name) for name in sorted(names) if not name.endswith(".pyc") and name != ".git"]
    return files


def python_files(folder: str) -> list[Path]:
    prefix = f"{ROOT / folder}/"
    return [path for path in own_files() if path.suffix == ".py" and str(path).startswith(prefix)]


def written_by_hand(path: Path) -> bool:
    return not path.name.endswith("_pb2.py")


def matching_lines(pattern: re.Pattern[str], paths: Iterable[Path], containing: str = "") -> list[str]:
    """Return `file:line: text` for each line that matches `pattern`, skipping binary files.

    `containing` is a text that every match contains. Looking for it first is much faster than the pattern alone.
    """
    found = []
    for path in paths:
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        for number, line in enumerate(text.splitlines(), start=1):
            if containing in line and pattern.search(line):
                found.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()}")
    return found


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.short
def test_imports_respect_the_layers() -> None:
    """Every contract of import-linter in pyproject.toml holds."""
    # Use a subprocess, because import-linter reconfigures logging and disables all existing loggers.
    checked = subprocess.run(
        [sys.executable, "-c", "from importlinter.cli import lint_imports_command as main; main()", "--no-cache"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert checked.returncode == 0, checked.stdout.partition("Broken contracts")[2] or checked.stderr


def test_no_modules_import_each_other() -> None:
    """There is no import cycle. Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph("palm", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail(f"import cycle: {' -> '.join(reversed(error.args[1]))}")


def test_sans_io_packages_import_only_the_random_type() -> None:
    """core, ports and runtime get their randomness from the host."""
    wrong = []
    for path in (path for package in SANS_IO_PACKAGES for path in python_files(f"palm/{package}")):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "random" in text else ():
            if isinstance(node, ast.Import) and any(alias.name == "random" for alias in node.names):
                wrong.append(f"{path.relative_to(ROOT)}:{node.lineno}")
            if isinstance(node, ast.ImportFrom) and node.module == "random":
                wrong += [f"{path.relative_to(ROOT)}:{node.lineno}" for alias in node.names if alias.name != "Random"]
    assert wrong == []


@pytest.mark.short
def test_ruff_is_clean() -> None:
    """Neither the linter, with the banned APIs in pyproject.toml, nor the formatter finds anything."""
    checked = run("ruff", "check", "--output-format=concise", ".")
    assert checked.returncode == 0, checked.stdout
    formatted = run("ruff", "format", "--check", ".")
    assert formatted.returncode == 0, formatted.stdout


@pytest.mark.timeout(900)  # a new checkout has no cache
def test_types_are_strict() -> None:
    """`mypy --strict` passes, and no name is used that macOS lacks."""
    checked = run_mypy()
    assert checked.returncode == 0, checked.stdout
    # That run skips Linux-only code. It is in only a few files, which can be checked without their imports.
    linux = [str(path) for path in python_files("palm") if "sys.platform" in path.read_text()]
    alone = ("--follow-imports=skip", "--no-warn-return-any", "--cache-dir=.mypy_cache/alone")
    checked = run("mypy", "--platform=linux", *alone, *linux)
    assert linux and checked.returncode == 0, checked.stdout


def lacks_docstring(path: Path) -> bool:
    with path.open() as file:
        tokens = tokenize.generate_tokens(file.readline)
        code = (token for token in tokens if token.type not in (tokenize.COMMENT, tokenize.NL))
        first = next(code)
        is_docstring = first.string.startswith(('"', 'r"')) and next(code).type == tokenize.NEWLINE
        return not is_docstring and first.type != tokenize.ENDMARKER


def test_modules_begin_with_a_docstring() -> None:
    """Empty modules are exempt."""
    assert [str(path) for path in python_files("palm") if written_by_hand(path) and lacks_docstring(path)] == []


def test_files_hold_no_machine_path_and_no_package_host() -> None:
    paths = [path for path in own_files() if path.name != "LICENSE"]
    assert matching_lines(MACHINE_PATH, paths, "/") + matching_lines(PACKAGE_HOST, paths) == []


def test_nothing_advises_installing_palm_by_name() -> None:
    """PALM is not in a package registry, where its name would install something else, or nothing."""
    for name in ("palm", "-U palm-cluster", "'palm-cluster[gateway]'"):
        assert INSTALL_BY_NAME.search(f"pip install {name}")
    assert matching_lines(INSTALL_BY_NAME, own_files(), "palm") == []


def test_every_referenced_page_exists() -> None:
    """This covers references from code, scenarios and other documents."""
    pages = [f"/{path.relative_to(ROOT)}" for path in own_files() if path.suffix == ".md"]
    missing = [
        f"{match_line}: {page}"
        for match_line in matching_lines(PAGE, own_files(), ".md")
        for page in PAGE.findall(match_line.split(": ", 1)[1])
        if not any(existing.endswith(f"/{page}") for existing in pages)
    ]
    assert missing == []


def test_files_and_functions_named_in_documents_exist() -> None:
    missing = []
    for page in [path for path in own_files() if path.suffix == ".md"]:
        text = page.read_text()
        missing += [f"{page.name}: {path}" for path in CODE.findall(text) if not (ROOT / path).exists()]
        named = NAMES_AFTER_FILE.findall(text) + [(file, names) for names, file in NAME_BEFORE_FILE.findall(text)]
        for file, names in [one for one in named if (ROOT / one[0]).exists()]:
            code = (ROOT / file).read_text()
            for name in re.findall(r"(\w+)`", names):
                if not re.search(rf"^ *(?:(?:async )?def |class )?{name}\b", code, re.MULTILINE):
                    missing.append(f"{page.name}: {name} in {file}")
    assert missing == []


def test_source_has_no_reminders_or_stubs() -> None:
    assert matching_lines(UNFINISHED, python_files("palm")) == []


def test_suppressed_warnings_have_a_reason() -> None:
    assert matching_lines(SUPPRESSION_WITHOUT_REASON, list(filter(written_by_hand, python_files("palm")))) == []


def test_broad_excepts_have_a_reason() -> None:
    assert matching_lines(BROAD_EXCEPT, python_files("palm")) == []


def test_scenarios_say_what_they_prove() -> None:
    scenarios = [path for path in own_files() if path.suffix == ".yaml" and path.is_relative_to(ROOT / "scenarios")]
    assert [path.name for path in scenarios if not path.read_text().startswith("# ")] == []
