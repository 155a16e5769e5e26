"""Java's JSON, compared with plain Jackson's, over generated classes, annotations and values."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.languages.conftest import HERE, JAVA_COMMAND, compile_programs
from tests.languages.generated_classes import Case, every_case, sample, source_of
from tests.support.rare_states import reach

pytestmark = pytest.mark.long
"""In CI, test_json.py covers generated values and the usual annotations."""

VARIANTS = ("alias", "lower", "millis", "missing", "null", "null item", "single", "unknown", "upper key", "with time")


@pytest.mark.reaches(*VARIANTS)
def test_sample_of_classes_gives_jacksons_json(classes: str, tmp_path: Path) -> None:
    assert_same_as_jackson(sample(1), classes, tmp_path)


@pytest.mark.parametrize("seed", [2, 3, 4])
def test_every_annotation_on_every_type_gives_jacksons_json(classes: str, tmp_path: Path, seed: int) -> None:
    assert_same_as_jackson(list(every_case(seed)), classes, tmp_path)


def assert_same_as_jackson(cases: list[Case], classes: str, folder: Path) -> None:
    (folder / "Cases.java").write_text(source_of(cases))
    sources = [folder / "Cases.java", HERE / "jackson/Judge.java", HERE / "jackson/Samples.java"]
    path = compile_programs(classes, folder, *sources)
    lines = subprocess.check_output([*JAVA_COMMAND, "-cp", path, "Judge", str(len(cases))], text=True)
    found = []
    for case, line in zip(cases, lines.splitlines(), strict=True):
        found += [f"{case}\n    {difference}" for difference in differences(case, json.loads(line))]
    assert not found, "\n".join([f"{len(found)} differences in {len(cases)} classes", *found])


def differences(case: Case, outcomes: dict[str, list[str]]) -> Iterator[str]:
    """PALM may reject more than Jackson, but not Jackson's own text, nor an input that an annotation allows."""
    allowed = {*case.on_field.allows, *case.on_class.allows}
    if not case.loses_required_field:
        allowed |= {"read", "first key"}
    for action, (text, jackson, palm) in outcomes.items():
        if "InvalidDefinitionException" in jackson:
            continue  # Jackson cannot use the class at all
        if jackson.startswith("!"):
            is_same = palm.startswith("!")
        elif palm.startswith("!"):
            is_same = action != "write" and action not in allowed
        elif action == "write":
            is_same = json.loads(palm, object_pairs_hook=tuple) == json.loads(jackson, object_pairs_hook=tuple)
        else:
            is_same = palm == jackson
            reach(action)
        if not is_same:
            yield f"{action} {text}: Jackson gives {jackson[:200]!r}, and PALM {palm[:200]!r}"
