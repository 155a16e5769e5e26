"""A file that is run by its name has the relative imports of its package."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from palm.runtime.user_code.packages import enter_package, name_in_package

RELATIVE = b"from palm import RegisteredServer\nfrom .prices import PRICES\n"


def file_in(folder: Path, *packages: str) -> str:
    for package in packages:
        folder /= package
        folder.mkdir(exist_ok=True)
        (folder / "__init__.py").touch()
    return str(folder / "server.py")


def test_a_file_has_a_name_in_a_package_where_it_asks_for_it(tmp_path: Path) -> None:
    """Else it is a script, as before there were packages around it."""
    inner = file_in(tmp_path, "shop", "books")
    assert name_in_package(inner, RELATIVE) == (str(tmp_path), "shop.books.server")
    assert name_in_package(inner, b"import shop.prices\n") == ("", "")
    assert name_in_package(file_in(tmp_path), RELATIVE) == ("", ""), "there is no package"
    assert name_in_package(file_in(tmp_path, "my-shop"), RELATIVE) == ("", ""), "nobody could import that"


def test_a_file_finds_its_package_before_all_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """And its own folder last, as that may have modules named as Python's own."""
    path, main = file_in(tmp_path, "shop_of_a_test"), ModuleType("__main__")
    Path(path).write_bytes(RELATIVE)
    monkeypatch.setattr(sys, "path", [str(Path(path).parent), *sys.path[1:]])
    monkeypatch.setitem(sys.modules, "shop_of_a_test", ModuleType("shop_of_a_test"))
    monkeypatch.delitem(sys.modules, "shop_of_a_test")
    before = list(sys.path)
    enter_package(main, path, b"import os\n")
    assert sys.path == before and main.__package__ is None
    enter_package(main, path, RELATIVE)
    assert sys.path == [str(tmp_path), *before[1:], before[0]]
    assert main.__package__ == "shop_of_a_test"
    assert main.__spec__ is not None and main.__spec__.name == "shop_of_a_test.server"
