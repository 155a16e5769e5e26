"""Represents a scenario file as an editable tree of dicts, lists and strings.

The shrinker, which minimizes a failing scenario, edits this tree instead of the parsed `Scenario` object. Every tree
that the shrinker produces can be written out as YAML text. The YAML text is validated like a handwritten file, and can
be saved or passed to another process.
"""

from __future__ import annotations

import json
from typing import Any, Iterator

import yaml

from palm.scenario.yaml_strict import Node, Text, YamlList, YamlMapping, parse

Tree = dict[str, Any]  # values are trees, lists or scalars, nested to any depth

_BLOCK_MAPPINGS = {("world",), ("world", "servers"), ("expect",)}
_BLOCK_LISTS = {"links", "load", "stores", "script", "expect"}
_RESOLVER = yaml.SafeLoader("")
_PLAIN_CHARACTERS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-./%()")


def read(text: str, file: str) -> Tree:
    """Parse YAML text into a tree of dicts, lists and strings. Raises ScenarioError if the text is not a YAML
    mapping.
    """
    root = parse(text, file)
    if not isinstance(root, YamlMapping):
        root.reject("a mapping of scenario settings")
    return {key: _tree_of(node) for key, node in root.entries.items()}


def _tree_of(node: Node) -> Any:  # a tree, list or scalar, depending on the node
    match node:
        case YamlMapping(entries=entries):
            return {key: _tree_of(child) for key, child in entries.items()}
        case YamlList(items=items):
            return [_tree_of(child) for child in items]
        case Text(value=value, kind="str"):
            return quote(value)
        case Text(value=value):
            return value or "null"


def quote(text: str) -> str:
    """Return `text` as a YAML scalar, quoted only if necessary."""
    kind: str = _RESOLVER.resolve(yaml.ScalarNode, text, (True, False))
    if text and text[0].isalnum() and _PLAIN_CHARACTERS.issuperset(text) and kind.endswith(":str"):
        return text
    escaped = json.dumps(text, ensure_ascii=False)
    return "".join(character if character.isprintable() else f"\\U{ord(character):08x}" for character in escaped)


def unquote(value: object) -> str:
    """Return the text of a YAML scalar with any quotes removed, or "" if the value is not a scalar."""
    if not isinstance(value, str):
        return ""
    return str(yaml.safe_load(value)) if value.startswith('"') else value


def write(tree: Tree) -> str:
    """Format a tree of dicts, lists and strings as YAML, laid out like a handwritten scenario file."""
    return "".join(f"{line}\n" for line in _lines(tree, ()))


def _lines(tree: Tree, path: tuple[str, ...]) -> Iterator[str]:
    indent = "  " * len(path)
    for name, value in tree.items():
        key = f"{indent}{quote(name)}:"
        if isinstance(value, dict) and value and (*path, name) in _BLOCK_MAPPINGS:
            yield key
            yield from _lines(value, (*path, name))
        elif isinstance(value, list) and value and (*path, name)[0] in _BLOCK_LISTS:
            yield key
            yield from (f"{indent}  - {to_flow_style(child)}" for child in value)
        else:
            yield f"{key} {to_flow_style(value)}"


def to_flow_style(value: object) -> str:
    """Format a tree of dicts, lists and strings on one line, in YAML flow style."""
    match value:
        case dict():
            return "{" + ", ".join(f"{quote(key)}: {to_flow_style(child)}" for key, child in value.items()) + "}"
        case list():
            return "[" + ", ".join(map(to_flow_style, value)) + "]"
        case _:
            return str(value)
