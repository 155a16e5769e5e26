"""The packages and the changelog agree on the version, both in a release and between releases."""

import json
import re
import tomllib
from datetime import date
from pathlib import Path

import pytest
from packaging.version import Version

from palm.core.release import OLDEST_PEER, RELEASE
from tests.released.trees import COMMITS, SAME_MINOR

ROOT = Path(__file__).parents[1]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
NEWEST_HEADING, *EARLIER_HEADINGS, TABLE_HEADING = re.findall(r"(?m)^## (.*)", CHANGELOG)
JAVA_VERSION = re.compile(
    r"(?:palm-(?:java|junit)(?:</artifactId>\s*<version>|[:-])|<palm\.version>)(\d+\.\d+\.\d+(?:-SNAPSHOT)?)"
)

pytestmark = pytest.mark.short


def test_changelog_opens_with_this_version() -> None:
    if Version(VERSION).is_devrelease:
        assert NEWEST_HEADING == "Unreleased"
    else:
        version, day = re.fullmatch(r"(\S+) \((\S+)\)", NEWEST_HEADING).groups()
        assert version == VERSION
        assert date.fromisoformat(day) >= date.fromisoformat(EARLIER_HEADINGS[0].split()[1].strip("(,"))
    assert Version(VERSION) > Version(EARLIER_HEADINGS[0].split()[0])


def test_changelog_dates_every_earlier_release_and_names_its_commit() -> None:
    """The recent ones have a section each, and the others a row in the last section."""
    sections = [re.fullmatch(r"([\d.]+) \((\S+), commit (\w+)\)", heading).groups() for heading in EARLIER_HEADINGS]
    rows = re.findall(r"(?m)^\| ([\d.]+) \| (\S+) \| (\w+) \|$", CHANGELOG.partition(f"\n## {TABLE_HEADING}\n")[2])
    releases = (sections + rows)[::-1]
    expected = [(version, commit[:7]) for version, commit in (COMMITS | SAME_MINOR).items()]
    assert TABLE_HEADING == "Earlier releases"
    assert [(version, commit[:7]) for version, _, commit in releases] == expected
    days = [date.fromisoformat(day) for _, day, _ in releases]
    assert days == sorted(days)


def test_oldest_peer_is_the_previous_release() -> None:
    """The tests of mixed clusters run only that one."""
    assert list(COMMITS)[-1] == OLDEST_PEER


def test_processes_state_this_version() -> None:
    assert RELEASE == VERSION


def test_javascript_package_has_this_version() -> None:
    assert json.loads((ROOT / "javascript/package.json").read_text())["version"] == VERSION.replace(".dev", "-dev.")


@pytest.mark.parametrize(
    "file", ["java/pom.xml", "java/junit/pom.xml", "java/README.md", "examples/spring_shop/pom.xml"]
)
def test_java_file_names_only_this_version(file) -> None:
    named = JAVA_VERSION.findall((ROOT / file).read_text(encoding="utf-8"))
    assert set(named) == {VERSION.replace(".dev0", "-SNAPSHOT")}
