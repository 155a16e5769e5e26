"""A file that is run by its path can use its package's relative imports."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from palm.runtime.user_code.loading.packages import enter_package, name_in_package

RELATIVE = b"from palm import RegisteredServer\nfrom .prices import PRICES\n"


def file_in(folder: Path, *packages: str) -> str:
    for package in packages:
        folder /= package
        folder.mkdir(exist_ok=True)
        (folder / "__init__.py").touch()
    return str(folder / "server.py")


def test_file_gets_a_package_name_only_if_it_uses_relative_imports(tmp_path: Path) -> None:
    """Otherwise it runs as a plain script, even inside a package."""
    inner = file_in(tmp_path, "shop", "books")
    assert name_in_package(inner, RELATIVE) == (str(tmp_path), "shop.books.server")
    assert name_in_package(inner, b"import shop.prices\n") == ("", "")
    assert name_in_package(file_in(tmp_path), RELATIVE) == ("", ""), "there is no package"
    assert name_in_package(file_in(tmp_path, "my-shop"), RELATIVE) == ("", ""), "nobody could import that"


def test_package_root_is_first_on_sys_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file's own folder goes last, because its modules could shadow the standard library."""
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
