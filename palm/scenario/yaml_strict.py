"""Parses YAML into nodes that record their line number and path, without YAML's implicit type conversions.

The parser uses PyYAML's low-level event API, so it can reject aliases, tags, and oversized or deeply nested input
before building objects from them. Scalars stay text until the caller converts them. This module is not specific to
scenarios.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Iterator, Mapping, NoReturn

import yaml

from palm.core.text.encodings import decoded
from palm.errors import ScenarioError, did_you_mean

MAX_BYTES = 1 << 20
MAX_NODES = 100_000
MAX_DEPTH = 50

MAX_SHOWN_CHARS = 200
"""The maximum number of characters of a value shown in an error."""

_DIFFERS_IN_LIBYAML = re.compile(r"[^\n -~]|[?!]|[|>][-+\d]*#")
"""Text that libyaml may read differently from PyYAML's own parser, such as tabs and byte order marks."""


@dataclass(frozen=True, slots=True)
class YamlPosition:
    """The position of a node in a YAML file. The node's full key path can be long, so it is built only when an error
    message needs it.
    """

    file: str
    line: int
    step: str = ""
    parent: YamlPosition | None = None

    @property
    def path(self) -> str:
        """The key path of the YAML node, such as `script[2].for`, or "" for the root node."""
        return truncate(self._steps().lstrip("."))

    def _steps(self) -> str:
        return ("" if self.parent is None else self.parent._steps()) + self.step[:MAX_SHOWN_CHARS]

    def key(self, name: str, line: int) -> YamlPosition:
        return YamlPosition(self.file, line, f".{name}", self)

    def item(self, index: int, line: int) -> YamlPosition:
        return YamlPosition(self.file, line, f"[{index}]", self)

    def reject(self, text: str) -> NoReturn:
        """Raise a ScenarioError whose message is `text`, prefixed with this position's file, line and key path."""
        path = self.path
        raise ScenarioError(f"{self.file}:{self.line}: {path + ': ' if path else ''}{text}")


@dataclass(frozen=True, slots=True)
class Text:
    """A YAML scalar, kept as text. The attribute `kind` is the type that YAML would give the scalar: str, int, float,
    bool, null or merge. A quoted scalar always has the type str.
    """

    value: str
    kind: str
    position: YamlPosition

    def describe(self) -> str:
        match self.kind:
            case "str":
                return truncate(repr(_without_passwords(self.value)))
            case "null":
                return "nothing"
            case "bool":
                return f"the YAML boolean {self.value}"
            case _:
                return f"the number {truncate(self.value)}"

    def reject(self, expected: str, hint: str = "") -> NoReturn:
        self.position.reject(f"expected {expected}, found {self.describe()}{hint}")


@dataclass(frozen=True, slots=True)
class YamlList:
    """A YAML list and its position in the file."""

    items: tuple[Node, ...]
    position: YamlPosition

    def describe(self) -> str:
        return f"a list of {len(self.items)}"

    def reject(self, expected: str, hint: str = "") -> NoReturn:
        self.position.reject(f"expected {expected}, found {self.describe()}{hint}")


@dataclass(frozen=True, slots=True)
class YamlMapping:
    """A YAML mapping whose entries keep their order from the file. The line number stored with each value is that of
    the line on which the value's key appears.
    """

    entries: Mapping[str, Node]
    position: YamlPosition

    def describe(self) -> str:
        return truncate(f"a mapping of {', '.join(self.entries)}") if self.entries else "an empty mapping"

    def reject(self, expected: str, hint: str = "") -> NoReturn:
        self.position.reject(f"expected {expected}, found {self.describe()}{hint}")


Node = Text | YamlList | YamlMapping


def _without_passwords(text: str) -> str:
    """Hide the password of a URL or connection string. The text may be invalid, so a password is assumed to reach to
    the last `@`, or from `password=` to the end.
    """
    text = re.sub(r"(?is)(password\s*=).*", r"\1***", text)
    login, at, server = text.rpartition("@")
    return re.sub(r"(?s)^((?:[^/]*?://)?+[^:]*:).+", r"\1***", login) + at + server


def truncate(text: str) -> str:
    return text if len(text) <= MAX_SHOWN_CHARS else text[: MAX_SHOWN_CHARS - 3] + "..."


def node_at(node: Node, *path: str | int) -> Node:
    """Return the YAML node at the given path below `node`. If the path does not exist, return the deepest node along
    the path that does exist.

    Callers use the returned node to report the line number of an error that is found after parsing.
    """
    for step in path:
        if isinstance(node, YamlMapping) and isinstance(step, str) and step in node.entries:
            node = node.entries[step]
        elif isinstance(node, YamlList) and isinstance(step, int) and step < len(node.items):
            node = node.items[step]
        else:
            break
    return node


def read_file(path: str | Path) -> str:
    """Read the file as text. Raises ScenarioError if it is unreadable, too large or not valid Unicode."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except (OSError, ValueError) as error:
        hint = did_you_mean(Path(path).name, _sibling_files(Path(path))) if isinstance(error, FileNotFoundError) else ""
        raise ScenarioError(f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}{hint}") from error
    if len(data) > MAX_BYTES:
        raise ScenarioError(f"{path}:1: the file exceeds the limit of {MAX_BYTES} bytes")
    try:
        return decoded(data)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"expected {error.encoding.upper()} text, found the byte {error.object[error.start]:#04x}"
        raise ScenarioError(f"{path}:{line}: {problem} (save the file as UTF-8)") from error


def _sibling_files(path: Path) -> list[str]:
    """List the other files in the directory of the given file, if that directory is readable."""
    try:
        return [item.name for item in path.parent.iterdir() if item.is_file()]
    except OSError:
        return []


def parse(text: str, file: str) -> Node:
    """Parse text that holds a single YAML document. If the text is invalid, raise a ScenarioError that gives the file,
    line and key.
    """
    if len(text.encode("utf-8", "surrogatepass")) > MAX_BYTES:
        raise ScenarioError(f"{file}:1: the file exceeds the limit of {MAX_BYTES} bytes")
    if yaml.__with_libyaml__ and not _DIFFERS_IN_LIBYAML.search(text):
        # libyaml is ten times as fast, but the Python parser's errors name the offending character.
        with suppress(yaml.YAMLError):
            return _Builder(yaml.CSafeLoader(text), file).document()
    try:
        return _Builder(yaml.SafeLoader(text), file).document()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = ", ".join(part for part in (error.context, error.problem) if part)
        line = mark.line + 1 if mark else 1
        hint = _pasted_text_hint(text, problem)
        raise ScenarioError(f"{file}:{line}: invalid YAML: {truncate(problem)}{hint}") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        code = ord(text[error.position])
        raise ScenarioError(f"{file}:{line}: invalid YAML: {error.reason} (U+{code:04X})") from error


def _pasted_text_hint(text: str, problem: str) -> str:
    """Return a hint for an error message if the text contains characters that YAML rejects and that often come from
    copying and pasting.
    """
    before, space, _ = text.partition("\xa0")
    if space:
        return f" (line {before.count(chr(10)) + 1} has a no-break space: replace it with a plain space)"
    if r"character '\t'" in problem:
        return " (YAML must be indented with spaces, not tabs)"
    if "character '`'" in problem:
        return " (Markdown code fences are not YAML: delete those lines)"
    return ""


class _Builder:
    """Builds YAML nodes from PyYAML's parser events. The builder is recursive, and rejects input that is nested more
    than `MAX_DEPTH` levels deep.
    """

    def __init__(self, loader: yaml.SafeLoader | yaml.CSafeLoader, file: str) -> None:
        self.file = file
        self.nodes = 0
        self.resolver = loader
        self.events: Iterator[yaml.Event] = iter(self.resolver.get_event, None)

    def document(self) -> Node:
        root_position = YamlPosition(self.file, 1)
        next(self.events)
        start = next(self.events)
        if not isinstance(start, yaml.DocumentStartEvent):
            root_position.reject("expected a scenario, found an empty file")
        if start.version or start.tags:
            root_position.reject("YAML directives are not supported: delete the line that begins with %")
        node = self.node(next(self.events), root_position, 1)
        next(self.events)
        next_event = next(self.events)
        if not isinstance(next_event, yaml.StreamEndEvent):
            YamlPosition(self.file, _line(next_event)).reject(
                "a second YAML document begins here, but a file can hold only one scenario"
            )
        return node

    def node(self, event: yaml.Event, position: YamlPosition, depth: int) -> Node:
        self.nodes += 1
        if self.nodes > MAX_NODES:
            YamlPosition(self.file, _line(event)).reject(f"the file exceeds the limit of {MAX_NODES} keys and values")
        if depth > MAX_DEPTH:
            YamlPosition(self.file, _line(event)).reject(f"nested deeper than {MAX_DEPTH} levels")
        if isinstance(event, yaml.AliasEvent):
            position.reject(f"YAML aliases are not supported: replace *{truncate(str(event.anchor))} with its value")
        assert isinstance(event, yaml.ScalarEvent | yaml.SequenceStartEvent | yaml.MappingStartEvent), event
        if event.anchor is not None:
            position.reject(f"YAML anchors are not supported: delete &{truncate(event.anchor)}")
        if event.tag is not None:
            position.reject(f"YAML tags are not supported: delete the tag {truncate(event.tag)}")
        if isinstance(event, yaml.ScalarEvent):
            return self.scalar(event, position)
        if isinstance(event, yaml.SequenceStartEvent):
            return YamlList(tuple(self.items(position, depth)), position)
        return YamlMapping(self.entries(position, depth), position)

    def items(self, position: YamlPosition, depth: int) -> Iterator[Node]:
        for index, event in enumerate(self.events):
            if isinstance(event, yaml.SequenceEndEvent):
                return
            yield self.node(event, position.item(index, _line(event)), depth + 1)

    def entries(self, position: YamlPosition, depth: int) -> dict[str, Node]:
        entries: dict[str, Node] = {}
        while not isinstance(event := next(self.events), yaml.MappingEndEvent):
            line = _line(event)
            key = self.node(event, YamlPosition(self.file, line, parent=position), depth + 1)
            if not isinstance(key, Text) or key.kind != "str" or not key.value:
                hint = "; quote it if it is meant as text" if isinstance(key, Text) and key.value else ""
                key.position.reject(f"expected a key that is text, found {key.describe()}{hint}")
            if key.value in entries:
                first = entries[key.value].position.line
                position.key(key.value, line).reject(f"duplicate key (first on line {first})")
            entries[key.value] = self.node(next(self.events), position.key(key.value, line), depth + 1)
        return entries

    def scalar(self, event: yaml.ScalarEvent, position: YamlPosition) -> Text:
        if not event.value.isascii() and any("\ud800" <= character <= "\udfff" for character in event.value):
            position.reject("a surrogate escape (\\uD800 to \\uDFFF) is not text: write it as \\U and 8 digits")
        if not event.implicit[0]:
            return Text(event.value, "str", position)
        tag: str = self.resolver.resolve(yaml.ScalarNode, event.value, (True, False))
        kind = tag.rpartition(":")[2]
        if kind == "timestamp":
            position.reject(f"YAML reads {event.value!r} as a date: quote it if it is meant as text")
        if kind in ("int", "float") and ":" in event.value:
            truncated = truncate(event.value)
            position.reject(f"YAML reads {truncated!r} as a number in base 60: quote it, or write a time as 90s or 15m")
        return Text(event.value, kind if kind != "value" else "str", position)


def _line(event: yaml.Event) -> int:
    assert event.start_mark is not None, "every event of a parsed text has its mark"
    return event.start_mark.line + 1
