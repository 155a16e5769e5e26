"""The source trees of earlier releases, taken from the git history, and the ways to run a program with one."""

from __future__ import annotations

import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from filelock import FileLock

from tests.support.tools import require

ROOT = Path(__file__).parents[2]

COMMITS = {
    "0.1.0": "c6dcf6d",
    "0.2.0": "111f6cd",
    "0.3.0": "334e9b3d",
    "0.4.0": "b3be1ae2",
    "0.5.0": "c0e285a0",
    "0.6.0": "22b156fa",
    "0.7.0": "24c9d519",
    "0.8.0": "2e9dc402",
    "0.9.0": "d30bc01d",
    "0.10.0": "4063a9e8",
    "0.11.0": "05a6e51a",
    "0.12.0": "95bdca75",
    "0.13.0": "17c15eb6",
    "0.14.0": "5bec54d8",
    "0.15.0": "7a91420c",
    "0.16.0": "7f0e7223",
}
SAME_MINOR = {"0.17.0": "fbe775b3"}
"""The releases from which the working tree differs only in the last number. It has their formats and their promise."""
RELEASES = list(COMMITS.values())
"""The commits of all other releases, oldest first. The stored data of each must open."""
PREVIOUS = RELEASES[-1]
"""The only release whose programs must keep working, and whose processes run beside the working tree's."""

_PALM_COMMAND = """
import gc, runpy
gc.set_threshold(200_000)  # rare collections make it start faster
runpy.run_module("palm", run_name="__main__")
"""


def releases_from(first: int) -> list[object]:
    """Return `RELEASES[first:]` as test parameters. CI runs only the last two."""
    return [*(pytest.param(old, marks=pytest.mark.long) for old in RELEASES[first:-2]), *RELEASES[-2:]]


def releases_since(version: str) -> list[str]:
    """Return the commits of this release and of all later ones."""
    return RELEASES[RELEASES.index(COMMITS[version]) :]


@pytest.fixture
def released(release: str, run_folder: Path) -> str:
    """A script that runs the `palm` command of the test's parameter `release`."""
    return script_of(release, run_folder)


def script_of(release: str, run_folder: Path) -> str:
    """Return a script that runs this release's `palm` command, or "" for the working tree, whose `release` is ""."""
    return str(tree_of(release, run_folder) / "released.py") if release else ""


def tree_of(release: str, run_folder: Path) -> Path:
    """Return a folder with that commit's package `palm`. All tests share the folder, and so its bytecode.

    The folder has the package's metadata too. Without it, the release would report the installed version as its own.
    """
    git, folder = require("git"), run_folder / release
    with FileLock(run_folder / f"{release}.lock"):
        if not (folder / "released.py").exists():
            if subprocess.run([git, "-C", ROOT, "cat-file", "-e", release], capture_output=True).returncode:
                pytest.skip(f"the git history here does not have the release {release}")
            extract(release, folder, "palm")
            (folder / "released.py").write_text(_PALM_COMMAND)
    return folder


def extract(release: str, folder: Path, *paths: str) -> None:
    """Write these files and folders of a commit into `folder`. The package `palm` comes with its metadata."""
    folder.mkdir(exist_ok=True)
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", release, *paths])
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    if "palm" in paths:
        settings = subprocess.check_output(["git", "-C", ROOT, "show", f"{release}:pyproject.toml"], text=True)
        name, version = map(tomllib.loads(settings)["project"].get, ("name", "version"))
        metadata = folder / f"{name.replace('-', '_')}-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")


def copy_for_release(script: str, released: str, folder: Path) -> str:
    """Copy a script into `folder`, beside links to the release's package, which the copy therefore imports."""
    folder.mkdir(exist_ok=True)
    tree = Path(released).parent
    for target in (tree / "palm", *tree.glob("*.dist-info")):
        (folder / target.name).symlink_to(target)
    return shutil.copy(script, folder)
