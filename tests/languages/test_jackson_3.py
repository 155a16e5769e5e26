"""A Java server in an application with Jackson 3 refuses what it would send or read wrongly, and serves the rest."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm import Client, MessageFailed
from tests.languages.conftest import HERE, JAVA_COMMAND, compile_programs, fetch_dependencies
from tests.languages.test_typed import simulated_client

pytestmark = pytest.mark.long

TREE = "Jackson 3's tools.jackson.databind..*Node: use a record, a Map, or the class from com.fasterxml"


def annotation(name: str) -> str:
    return f"Jackson 3's @{name} on Mixed.*: add @com.fasterxml.jackson.databind.annotation.{name} there"


DECLARED = {
    **dict.fromkeys(["tree", "events", "takesTree", "takesEvent"], TREE),
    **dict.fromkeys(["masked", "maskedAgain", "bundled", "hidden"], annotation("JsonSerialize")),
    **dict.fromkeys(["named", "takesNamed"], annotation("JsonNaming")),
    **dict.fromkeys(["state", "states"], annotation("EnumNaming")),
    **dict.fromkeys(["takesParsed", "takesHidden"], annotation("JsonDeserialize")),
}
UNDECLARED = {
    **dict.fromkeys(["untypedTree", "treeInMap"], TREE),
    **dict.fromkeys(["maskedInMap", "outer"], annotation("JsonSerialize")),
}


@pytest.fixture(scope="module")
def path(classes: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    libraries = f"{classes}:{fetch_dependencies(HERE / 'jackson/pom.xml')}"
    return compile_programs(libraries, tmp_path_factory.mktemp("mixed"), HERE / "jackson/Mixed.java")


@pytest.fixture(scope="module", params=["false", pytest.param("true", marks=pytest.mark.long)])
def client(request: pytest.FixtureRequest, path: str) -> Iterator[Client]:
    with simulated_client([*JAVA_COMMAND, f"-DownMapper={request.param}", "-cp", path, "Mixed"], "mixed") as made:
        yield made


@pytest.mark.parametrize("function", DECLARED)
def test_function_with_a_refused_type_fails_with_the_remedy_and_does_not_run(client: Client, function: str) -> None:
    with pytest.raises(MessageFailed, match=DECLARED[function]):
        client.call(f"mixed.{function}", {})
    assert client.call("mixed.runs", {}, returns=int) == 0


@pytest.mark.parametrize("function", UNDECLARED)
def test_value_that_the_signature_does_not_show_is_refused_when_it_is_written(client: Client, function: str) -> None:
    for _ in range(2):  # the second call must not find a half-built serializer
        with pytest.raises(MessageFailed, match=UNDECLARED[function]):
            client.call(f"mixed.{function}", {})


def test_jackson_2s_annotation_next_to_jackson_3s_applies(client: Client) -> None:
    assert client.call("mixed.both", {}, returns=dict) == {"card": None, "n": 1}


def test_annotation_for_the_other_direction_is_not_refused(client: Client) -> None:
    assert client.call("mixed.parsed", {"card": "0000"}, returns=dict) == {"items": [4]}
