"""The questions that the user has accepted, which are listed in `pyproject.toml`."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Sequence
from pathlib import Path

from palm.errors import BadRequest

_HEADING = "[tool.palm.check]"
_TABLE = re.compile(r"""^\[tool\.palm\.check\].*\n?(?:(?:\s*\#.*\n)*\s*(?P<list>accepted\s*=\s*\[))?""", re.MULTILINE)


def project_file(folder: Path) -> Path:
    """Return the nearest `pyproject.toml` in or above a folder, or else the path of a new one in it."""
    candidates = [parent / "pyproject.toml" for parent in (folder, *folder.parents)]
    return next(filter(Path.is_file, candidates), candidates[0])


def read_accepted(file: Path) -> list[str]:
    """Raises BadRequest if the file is invalid."""
    return _accepted_in(file.read_text(encoding="utf-8"), file) if file.is_file() else []


def accept(file: Path, ids: Sequence[str]) -> None:
    """Add ids to the list, and keep the rest of the file as it is. Raises BadRequest if that is not possible."""
    text = file.read_bytes().decode() if file.is_file() else ""
    new = [id for id in dict.fromkeys(ids) if id not in _accepted_in(text, file)]
    if not new:
        return
    items = "".join(f"\n  {json.dumps(id, ensure_ascii=False)}," for id in new)
    table = _TABLE.search(text)
    if table is None:
        text = f"{text.rstrip()}\n\n{_HEADING}\naccepted = [{items}\n]\n".lstrip("\n")
    else:
        text = text[: table.end()] + (items if table["list"] else f"\naccepted = [{items}\n]\n") + text[table.end() :]
    try:
        _accepted_in(text, file)
    except BadRequest:
        raise BadRequest(f"cannot edit {file}: add {new} to `accepted` under {_HEADING} yourself") from None
    file.write_bytes(text.encode())


def _accepted_in(text: str, file: Path) -> list[str]:
    try:
        accepted = tomllib.loads(text).get("tool", {}).get("palm", {}).get("check", {}).get("accepted", [])
    except (tomllib.TOMLDecodeError, AttributeError) as error:
        raise BadRequest(f"{file} is invalid: {error}") from error
    if not isinstance(accepted, list) or not all(isinstance(id, str) for id in accepted):
        raise BadRequest(f"{file}: `accepted` under {_HEADING} must be a list of strings")
    return accepted
