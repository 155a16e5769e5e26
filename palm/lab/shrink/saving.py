"""Saves minimized failing scenarios as files under `scenarios/found/`.

Each file is an ordinary scenario with a fixed seed and a comment that names the failed check. The file name is derived
from the check's name and a hash of the simulation's events, so the same failure is always saved to the same file.
"""

from __future__ import annotations

import os
import re
import tempfile
from itertools import takewhile
from pathlib import Path
from typing import Any, Sequence

from palm.core.text.printable import one_line
from palm.lab.shrink.candidates import Target
from palm.scenario.document import Tree, quote, read, unquote, write
from palm.scenario.files import find
from palm.scenario.model import FOUND_FORMAT_VERSION
from palm.scenario.modules import find_module
from palm.scenario.run.chaos import as_plain_script
from palm.scenario.yaml_strict import read_file

_HASH_CHARS = 8
_PATH_KEYS = {"run", "setup", "to", "file", "empirical", "calibration"}
_MODULE_REFERENCE = re.compile(r"""\b(?:run|setup|to|payload): ["']?([\w-][\w.-]*)(?<!\.py):\w""")


def folder_of(path: Path) -> Path:
    """Return the directory in which to save minimized versions of a scenario file. Minimized scenarios go in `found/`
    inside the nearest parent directory named `scenarios`, or next to the file if there is no such parent.
    """
    for folder in path.absolute().parents:
        if folder.name == "found":
            return folder
        if folder.name == "scenarios":
            return folder / "found"
    return path.absolute().parent / "found"


def write_found(
    text: str, source: Path, seed: int, target: Target, explanation: str, trace_hash: str, *, is_shrunk: bool = True
) -> Path:
    """Save a failing scenario, adjusting its relative paths to the new location, and return the new file's path."""
    folder = folder_of(source)
    names = _MODULE_REFERENCE.findall(text)
    if any(find_module(name, str(folder / source.name)) != find_module(name, str(source)) for name in names):
        folder = source.absolute().parent / "found"  # unlike a path, a module's name cannot be adjusted
    folder = _writable_folder(folder)
    destination = folder / f"{_slug(target.check)}-{trace_hash[:_HASH_CHARS]}.yaml"
    tree = _relocate_paths(read(text, str(source)), source, destination)
    rest = {key: value for key, value in tree.items() if key not in ("palm", "name", "about", "runs")}
    name = unquote(tree["name"])
    scenario: Tree = {
        "palm": tree["palm"],
        "found": {
            "format": str(FOUND_FORMAT_VERSION),
            "check": quote(target.check),
            **({"of": quote(target.subject)} if target.subject else {}),
            "trace": quote(trace_hash),
        },
        "name": quote(name if name.endswith("-shrunk") or not is_shrunk else f"{name}-shrunk"),
        "about": quote(f"Breaks {target}."),
        "runs": {"worlds": ["sim"], "seeds": {"pinned": [str(seed)]}},
        **rest,
    }
    header = [
        f"Found {'and shrunk from' if is_shrunk else 'by exploring'} {source.name}, seed {seed}: {target} is broken.",
        explanation,
        f"Trace {trace_hash}.",
    ]
    comments = "".join(f"# {one_line(line)}\n" for line in header if line)
    destination.write_text(comments + write(scenario), encoding="utf-8")
    return destination


def write_random_faults(source: Path, seed: int, lines: Sequence[str]) -> Path:
    """Save a copy of a scenario in the `found/` directory. In the copy, a fixed script lists the faults that were
    randomly generated with one seed.
    """
    text = read_file(source)
    destination = _writable_folder(source.parent / "found") / f"{source.stem}-{seed}.yaml"
    tree = _relocate_paths(read(as_plain_script(text, lines), str(source)), source, destination)
    head = {key: tree.pop(key) for key in ("palm", "name", "about")}
    runs = {**tree.pop("runs", {}), "seeds": {"pinned": [str(seed)]}}
    about = "".join(takewhile(lambda line: line.startswith("#"), text.splitlines(keepends=True)))
    header = f"# Found by chaos: the faults of seed {seed} of {source.name}.\n"
    destination.write_text(header + about + write({**head, "runs": runs, **tree}), encoding="utf-8")
    return destination


def _writable_folder(folder: Path) -> Path:
    """Create the folder. If the folder cannot be created or written to, as in a read-only checkout, create a temporary
    folder instead.
    """
    try:
        folder.mkdir(exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError:
        folder = Path(tempfile.gettempdir(), "palm-found")
        folder.mkdir(exist_ok=True)
    return folder


def _slug(check: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", check.lower()).strip("-")


def _relocate_paths(value: Any, source: Path, destination: Path, key: str = "") -> Any:  # a tree, list or scalar
    match value:
        case dict() if key in ("headers", "env") and all(isinstance(child, str) for child in value.values()):
            return value  # the user chooses these names, so `file` or `to` is not a path
        case dict():
            return {name: _relocate_paths(child, source, destination, name) for name, child in value.items()}
        case list():
            return [_relocate_paths(item, source, destination) for item in value]
    if key not in _PATH_KEYS and (key != "payload" or ".py:" not in unquote(value)):
        return value
    moved = _relocate_path(unquote(value), source, destination)
    return value if moved == unquote(value) else quote(moved)  # keeps numbers unquoted, as in `to: 3`


def _relocate_path(name: str, source: Path, destination: Path) -> str:
    """Convert a path or `file.py:Class` that is relative to `source` into one relative to `destination`."""
    file, colon, attribute = name.rpartition(":") if ".py:" in name else (name, "", "")
    try:
        absolute = Path(os.path.abspath(find(file, str(source))))
    except ValueError:
        return name  # not a file: some actions and checks use these keys for other values
    for folder in destination.absolute().parents:
        if absolute.is_relative_to(folder) and folder.parent != folder:
            short = absolute.relative_to(folder).as_posix()
            if find(short, str(destination)) == absolute:
                return f"{short}{colon}{attribute}"
    return f"{os.path.relpath(absolute, destination.parent)}{colon}{attribute}"
