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
from palm.scenario.document import Tree, quoted, read, said, write
from palm.scenario.files import find
from palm.scenario.run.chaos import as_plain_script
from palm.scenario.scenario import FOUND_FORMAT
from palm.scenario.yaml_strict import read_file

_HASH_CHARS = 8
_NAMES_FILES = {"run", "to", "file", "empirical", "calibration"}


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


def write_found(text: str, source: Path, seed: int, target: Target, why: str, trace_hash: str) -> Path:
    """Save a minimized scenario, adjusting its relative paths to the new location, and return the new file's path."""
    folder = _made(folder_of(source))
    found = folder / f"{_slug(target.check)}-{trace_hash[:_HASH_CHARS]}.yaml"
    tree = _moved(read(text, str(source)), source, found)
    rest = {key: value for key, value in tree.items() if key not in ("palm", "name", "about", "runs")}
    name = said(tree["name"])
    whole: Tree = {
        "palm": tree["palm"],
        "found": {
            "format": str(FOUND_FORMAT),
            "check": quoted(target.check),
            **({"of": quoted(target.of)} if target.of else {}),
            "trace": quoted(trace_hash),
        },
        "name": quoted(name if name.endswith("-shrunk") else f"{name}-shrunk"),
        "about": quoted(f"Breaks {target}."),
        "runs": {"worlds": ["sim"], "seeds": {"pinned": [str(seed)]}},
        **rest,
    }
    header = [f"Found and shrunk from {source.name}, seed {seed}: {target} is broken.", why, f"Trace {trace_hash}."]
    comments = "".join(f"# {one_line(line)}\n" for line in header if line)
    found.write_text(comments + write(whole), encoding="utf-8")
    return found


def write_drawn(source: Path, seed: int, lines: Sequence[str]) -> Path:
    """Save a copy of a scenario under `found/`, with the random faults that one seed generated written out as a fixed
    script.
    """
    text = read_file(source)
    found = _made(source.parent / "found") / f"{source.stem}-{seed}.yaml"
    tree = _moved(read(as_plain_script(text, lines), str(source)), source, found)
    head = {key: tree.pop(key) for key in ("palm", "name", "about")}
    runs = {**tree.pop("runs", {}), "seeds": {"pinned": [str(seed)]}}
    about = "".join(takewhile(lambda line: line.startswith("#"), text.splitlines(keepends=True)))
    header = f"# Found by chaos: the faults of seed {seed} of {source.name}.\n"
    found.write_text(header + about + write({**head, "runs": runs, **tree}), encoding="utf-8")
    return found


def _made(folder: Path) -> Path:
    """Create the folder. If that is not possible, as in a read-only checkout, create a temporary folder instead."""
    try:
        folder.mkdir(exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError:
        folder = Path(tempfile.gettempdir(), "palm-found")
        folder.mkdir(exist_ok=True)
    return folder


def _slug(check: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", check.lower()).strip("-")


def _moved(value: Any, source: Path, found: Path, key: str = "") -> Any:  # a tree, list or scalar
    match value:
        case dict():
            return {name: _moved(one, source, found, name) for name, one in value.items()}
        case list():
            return [_moved(one, source, found) for one in value]
    if key not in _NAMES_FILES and (key != "payload" or ".py:" not in said(value)):
        return value
    moved = _from(said(value), source, found)
    return value if moved == said(value) else quoted(moved)  # keeps numbers unquoted, as in `to: 3`


def _from(name: str, source: Path, found: Path) -> str:
    """Convert a path or `file.py:Class` that is relative to `source` into one relative to `found`."""
    file, colon, attribute = name.rpartition(":") if ".py:" in name else (name, "", "")
    try:
        there = Path(os.path.abspath(find(file, str(source))))
    except ValueError:
        return name  # not a file: some actions and checks use these keys for other values
    for folder in found.absolute().parents:
        if there.is_relative_to(folder) and folder.parent != folder:
            short = there.relative_to(folder).as_posix()
            if find(short, str(found)) == there:
                return f"{short}{colon}{attribute}"
    return f"{os.path.relpath(there, found.parent)}{colon}{attribute}"
