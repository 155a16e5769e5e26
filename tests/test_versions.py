"""The packages and the changelog agree on the version, both in a release and between releases."""

import json
import re
import tomllib
from datetime import date
from pathlib import Path

import pytest
from packaging.version import Version

from tests.released.test_together import RELEASES

ROOT = Path(__file__).parents[1]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
NEWEST_HEADING, *EARLIER_HEADINGS = re.findall(r"(?m)^## (.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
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
    commits = [re.fullmatch(r"[\d.]+ \(\d{4}-\d\d-\d\d, commit (\w+)\)", heading)[1] for heading in EARLIER_HEADINGS]
    assert [commit[:7] for commit in reversed(commits)] == [release[:7] for release in RELEASES]


def test_javascript_package_has_this_version() -> None:
    assert json.loads((ROOT / "javascript/package.json").read_text())["version"] == VERSION.replace(".dev", "-dev.")


@pytest.mark.parametrize(
    "file", ["java/pom.xml", "java/junit/pom.xml", "java/README.md", "examples/spring_shop/pom.xml"]
)
def test_java_file_names_only_this_version(file) -> None:
    named = JAVA_VERSION.findall((ROOT / file).read_text(encoding="utf-8"))
    assert set(named) == {VERSION.replace(".dev0", "-SNAPSHOT")}
