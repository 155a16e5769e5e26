"""The strict YAML parser: what it preserves, and what it rejects before building anything."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.errors import ScenarioError
from palm.scenario import yaml_strict
from palm.scenario.yaml_strict import MAX_BYTES, Node, Text, YamlList, YamlMapping, node_at, parse, read_file
from tests.support.examples import scaled


def error_of(text: str) -> str:
    with pytest.raises(ScenarioError) as caught:
        parse(text, "x.yaml")
    return str(caught.value)


def plain(node: Node) -> object:
    match node:
        case Text():
            return node.value
        case YamlList():
            return [plain(item) for item in node.items]
        case YamlMapping():
            return {key: plain(value) for key, value in node.entries.items()}


def test_node_has_its_path_and_the_line_of_its_key():
    """Users look for a value at its key."""
    node = node_at(parse("a:\n  b:\n    - x\n    - {c:\n        1}\n", "x.yaml"), "a", "b", 1, "c")
    assert (node.position.line, node.position.path) == (4, "a.b[1].c")


# JSON escapes higher characters as surrogate pairs
CHARACTERS = st.characters(max_codepoint=0xFFFF, exclude_categories=["Cs"])
KEYS = st.text(CHARACTERS, min_size=1, max_size=100)  # YAML looks 1,024 characters ahead for the colon
TREES = st.recursive(
    st.text(CHARACTERS), lambda some: st.lists(some, max_size=4) | st.dictionaries(KEYS, some, max_size=4)
)


@settings(max_examples=scaled(100))
@given(TREES)
def test_json_strings_round_trip(tree):
    """JSON is valid YAML, so any tree of quoted text must parse unchanged."""
    assert plain(parse(json.dumps(tree), "x.yaml")) == tree


@given(st.text(max_size=300))
def test_any_text_parses_or_raises_a_scenario_error_with_its_location(text):
    try:
        parse(text, "x.yaml")
    except ScenarioError as error:
        assert str(error).startswith("x.yaml:")


@given(st.text(alphabet="abc:-[]{}&*!|>'\"# \n1.,?%@<=", max_size=80))
def test_accepted_documents_match_pyyaml(text):
    """Strictness only rejects documents, and never changes their keys or structure."""
    try:
        node = parse(text, "x.yaml")
    except ScenarioError:
        return
    assert plain(node) == yaml.load(text, Loader=yaml.BaseLoader)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: &x 1\nb: 2\n", "x.yaml:1: a: YAML anchors are not supported: delete &x"),
        ("a: 1\nb: *x\n", "x.yaml:2: b: YAML aliases are not supported: replace *x with its value"),
        ("a: !!str 1\n", "x.yaml:1: a: YAML tags are not supported: delete the tag tag:yaml.org,2002:str"),
        ("a: !!python/object/apply:os.system [ls]\n", "x.yaml:1: a: YAML tags are not supported"),
        ("a:\n  b: 1\n  c: 2\n  b: 3\n", "x.yaml:4: a.b: duplicate key (first on line 2)"),
        ("runs:\n  on: [sim]\n", "x.yaml:2: runs: expected a key that is text, found the YAML boolean on"),
        ("3: x\n", "x.yaml:1: expected a key that is text, found the number 3; quote it"),
        ("? [a]\n: x\n", "x.yaml:1: expected a key that is text, found a list of 1"),
        ("<<: {a: 1}\n", "x.yaml:1: expected a key that is text"),
        ("a: 12:30:45\n", "x.yaml:1: a: YAML reads '12:30:45' as a number in base 60"),
        ("a: 2026-11-23\n", "x.yaml:1: a: YAML reads '2026-11-23' as a date"),
        ("%YAML 1.1\n---\na: 1\n", "x.yaml:1: YAML directives are not supported"),
        ("a: 1\n---\nb: 1\n", "x.yaml:2: a second YAML document begins here"),
        ("", "x.yaml:1: expected a scenario, found an empty file"),
        ('a: "\\ud800"\n', "x.yaml:1: a: a surrogate escape"),
        ("a: [1\nb: 2\n", "x.yaml:2: invalid YAML"),
        ("a: \x07\n", "x.yaml:1: invalid YAML: special characters are not allowed (U+0007)"),
        ("\n\na: '\n", "x.yaml:4: invalid YAML"),
    ],
)
def test_ambiguous_yaml_is_rejected_with_its_location(text, message):
    """This covers aliases, tags, duplicate keys, boolean keys, dates and base 60. The error includes a fix."""
    assert error_of(text).startswith(message)


@pytest.mark.parametrize("text", ["a:\t1\n", "a: [b?]\n", "a: >#\n"])
def test_yaml_that_only_libyaml_accepts_is_rejected(text):
    """A file must be valid or invalid on every machine, whether or not libyaml is installed."""
    assert "invalid YAML" in error_of(text)


def test_quoting_makes_ambiguous_values_text():
    """This is the fix that the errors suggest."""
    assert plain(parse("a: '12:30:45'\n'on': \"2026-11-23\"\n", "x.yaml")) == {"a": "12:30:45", "on": "2026-11-23"}


def test_alias_bomb_is_rejected_before_it_is_expanded():
    """Parsing stops at the first anchor."""
    levels = [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 30)]
    tracemalloc.start()
    message = error_of("a0: &a0 [x]\n" + "\n".join(levels))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert "a0: YAML anchors are not supported" in message and peak < 4 << 20


def test_oversized_document_is_rejected_before_parsing():
    assert "limit of 1048576 bytes" in error_of("a: &a x\n" + "- *a\n" * 2_000_000)


@pytest.mark.parametrize("text", ["[" * 3000, "- " * 3000, "a: " + "{a: " * 3000, "? " * 3000])
def test_nesting_deeper_than_fifty_levels_is_rejected(text):
    """No style of YAML nesting causes a recursion error."""
    assert "nested deeper than 50 levels" in error_of(text)


def test_fifty_levels_of_nesting_are_accepted():
    assert plain(parse("[" * 49 + "x" + "]" * 49, "x.yaml"))


def test_too_many_nodes_are_rejected(monkeypatch):
    """Empty nodes count too, and so does the list itself."""
    assert yaml_strict.MAX_NODES == 100_000
    monkeypatch.setattr(yaml_strict, "MAX_NODES", 100)
    assert len(plain(parse("- x\n" * 99, "x.yaml"))) == 99
    assert "limit of 100 keys and values" in error_of("-\n" * 100)


def test_oversized_file_is_not_read_to_the_end(tmp_path: Path):
    """One byte beyond 1 MiB is enough to reject it."""
    file = tmp_path / "big.yaml"
    file.write_bytes(b"#" * (MAX_BYTES + 1))
    with pytest.raises(ScenarioError, match="limit of 1048576 bytes"):
        read_file(file)


def test_non_utf8_file_error_names_the_line_and_byte(tmp_path: Path):
    file = tmp_path / "latin.yaml"
    file.write_bytes("a: b\nc: é\n".encode("latin-1"))
    with pytest.raises(ScenarioError, match=r"latin\.yaml:2: expected UTF-8 text, found the byte 0xe9"):
        read_file(file)


def test_missing_file_or_directory_is_reported(tmp_path: Path):
    for path in (tmp_path / "none.yaml", tmp_path):
        with pytest.raises(ScenarioError, match="cannot be read"):
            read_file(path)


def test_errors_show_at_most_two_hundred_characters_of_a_value():
    """A hostile file must not flood the terminal."""
    assert len(error_of(f"{'k' * 5000}: 2026-11-23\n")) < 500
