"""Parses YAML into nodes that record their line number and path, without YAML's implicit type conversions.

The parser uses PyYAML's low-level event API, so it can reject aliases, tags, and oversized or deeply nested input
before building objects from them. Scalars stay text until the caller converts them. This module is not specific to
scenarios.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Iterator, Mapping, NoReturn

import yaml

from palm.core.text.lines import decoded
from palm.errors import ScenarioError, did_you_mean

BYTES_MAX = 1 << 20
NODES_MAX = 100_000
DEPTH_MAX = 50

SHOWN = 200
"""The maximum number of characters of a value shown in an error."""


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
        steps = []
        place: YamlPosition | None = self
        while place is not None:
            steps.append(place.step[:SHOWN])
            place = place.parent
        return clipped("".join(reversed(steps)).lstrip("."))

    def key(self, name: str, line: int) -> YamlPosition:
        return YamlPosition(self.file, line, f".{name}", self)

    def item(self, index: int, line: int) -> YamlPosition:
        return YamlPosition(self.file, line, f"[{index}]", self)

    def refuse(self, text: str) -> NoReturn:
        """Raise a ScenarioError whose message is `text`, prefixed with this position's file, line and key path."""
        path = self.path
        raise ScenarioError(f"{self.file}:{self.line}: {path + ': ' if path else ''}{text}")


@dataclass(frozen=True, slots=True)
class Text:
    """A YAML scalar, kept as text. The attribute `kind` is the type that YAML would give the scalar: str (always, if it
    was quoted), int, float, bool, null or merge.
    """

    value: str
    kind: str
    place: YamlPosition

    def found(self) -> str:
        match self.kind:
            case "str":
                return clipped(repr(self.value))
            case "null":
                return "nothing"
            case "bool":
                return f"the YAML boolean {self.value}"
            case _:
                return f"the number {clipped(self.value)}"

    def refuse(self, expected: str, hint: str = "") -> NoReturn:
        self.place.refuse(f"expected {expected}, found {self.found()}{hint}")


@dataclass(frozen=True, slots=True)
class YamlList:
    """A YAML list and its position in the file."""

    items: tuple[Node, ...]
    place: YamlPosition

    def found(self) -> str:
        return f"a list of {len(self.items)}"

    def refuse(self, expected: str, hint: str = "") -> NoReturn:
        self.place.refuse(f"expected {expected}, found {self.found()}{hint}")


@dataclass(frozen=True, slots=True)
class YamlMapping:
    """A YAML mapping whose entries keep their order from the file. Each value is given the line number of its key."""

    entries: Mapping[str, Node]
    place: YamlPosition

    def found(self) -> str:
        return clipped(f"a mapping of {', '.join(self.entries)}") if self.entries else "an empty mapping"

    def refuse(self, expected: str, hint: str = "") -> NoReturn:
        self.place.refuse(f"expected {expected}, found {self.found()}{hint}")


Node = Text | YamlList | YamlMapping


def clipped(text: str) -> str:
    return text if len(text) <= SHOWN else text[: SHOWN - 3] + "..."


def at(node: Node, *path: str | int) -> Node:
    """Return the YAML node at the given path below `node`, or its nearest existing ancestor if the path does not exist.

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
            data = file.read(BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        near = did_you_mean(Path(path).name, _beside(Path(path))) if isinstance(error, FileNotFoundError) else ""
        raise ScenarioError(f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}{near}") from error
    if len(data) > BYTES_MAX:
        raise ScenarioError(f"{path}:1: a scenario file has at most {BYTES_MAX} bytes, this one has more")
    try:
        return decoded(data)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        found = f"expected {error.encoding.upper()} text, found the byte {error.object[error.start]:#04x}"
        raise ScenarioError(f"{path}:{line}: {found} (save the file as UTF-8)") from error


def _beside(path: Path) -> list[str]:
    """List the other files in the same directory, if it is readable."""
    try:
        return [one.name for one in path.parent.iterdir() if one.is_file()]
    except OSError:
        return []


def parse(text: str, file: str) -> Node:
    """Parse text that holds a single YAML document. If the text is invalid, raise a ScenarioError that gives the file,
    line and key.
    """
    if len(text.encode("utf-8", "surrogatepass")) > BYTES_MAX:
        raise ScenarioError(f"{file}:1: a scenario file has at most {BYTES_MAX} bytes, this one has more")
    try:
        return _Builder(text, file).document()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = ", ".join(part for part in (error.context, error.problem) if part)
        line = mark.line + 1 if mark else 1
        hint = _typed(text, problem)
        raise ScenarioError(f"{file}:{line}: this is not YAML: {clipped(problem)}{hint}") from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        code = ord(text[error.position])
        raise ScenarioError(f"{file}:{line}: this is not YAML: {error.reason} (U+{code:04X})") from error


def _typed(text: str, problem: str) -> str:
    """Return a hint if the text contains commonly pasted characters that YAML does not accept."""
    before, space, _ = text.partition("\xa0")
    if space:
        return f" (line {before.count(chr(10)) + 1} has a no-break space: replace it with a plain space)"
    if r"character '\t'" in problem:
        return " (a tab: YAML is indented by spaces)"
    if "character '`'" in problem:
        return " (Markdown code fences are not YAML: delete those lines)"
    return ""


@dataclass(slots=True)
class _Builder:
    """Builds YAML nodes from PyYAML's parser events. The builder is recursive, and rejects input that is nested more
    than `DEPTH_MAX` levels deep.
    """

    text: str
    file: str
    nodes: int = 0
    events: Iterator[yaml.Event] = field(init=False)
    resolver: yaml.SafeLoader = field(init=False)

    def __post_init__(self) -> None:
        self.resolver = yaml.SafeLoader(self.text)
        self.events = _events(self.resolver)

    def document(self) -> Node:
        whole = YamlPosition(self.file, 1)
        next(self.events)
        start = next(self.events)
        if not isinstance(start, yaml.DocumentStartEvent):
            whole.refuse("expected a scenario, found an empty file")
        if start.version or start.tags:
            whole.refuse("YAML directives are not supported: delete the line that begins with %")
        node = self.node(next(self.events), whole, 1)
        next(self.events)
        more = next(self.events)
        if not isinstance(more, yaml.StreamEndEvent):
            YamlPosition(self.file, _line(more)).refuse("a second document begins here: one file is one scenario")
        return node

    def node(self, event: yaml.Event, place: YamlPosition, depth: int) -> Node:
        self.nodes += 1
        if self.nodes > NODES_MAX:
            YamlPosition(self.file, _line(event)).refuse(
                f"a scenario has at most {NODES_MAX} keys and values, this one has more"
            )
        if depth > DEPTH_MAX:
            YamlPosition(self.file, _line(event)).refuse(f"nested deeper than {DEPTH_MAX} levels")
        if isinstance(event, yaml.AliasEvent):
            place.refuse(f"YAML aliases are not supported: write the value of *{clipped(str(event.anchor))} out")
        assert isinstance(event, yaml.ScalarEvent | yaml.SequenceStartEvent | yaml.MappingStartEvent), event
        if event.anchor is not None:
            place.refuse(f"YAML anchors are not supported: delete &{clipped(event.anchor)}")
        if event.tag is not None:
            place.refuse(f"YAML tags are not supported: delete the tag {clipped(event.tag)}")
        if isinstance(event, yaml.ScalarEvent):
            return self.scalar(event, place)
        if isinstance(event, yaml.SequenceStartEvent):
            return YamlList(tuple(self.items(place, depth)), place)
        return YamlMapping(self.entries(place, depth), place)

    def items(self, place: YamlPosition, depth: int) -> Iterator[Node]:
        for index, event in enumerate(iter(lambda: next(self.events), None)):
            if isinstance(event, yaml.SequenceEndEvent):
                return
            yield self.node(event, place.item(index, _line(event)), depth + 1)

    def entries(self, place: YamlPosition, depth: int) -> dict[str, Node]:
        entries: dict[str, Node] = {}
        while not isinstance(event := next(self.events), yaml.MappingEndEvent):
            line = _line(event)
            key = self.node(event, YamlPosition(self.file, line, parent=place), depth + 1)
            if not isinstance(key, Text) or key.kind != "str" or not key.value:
                hint = "; quote it if it is meant as text" if isinstance(key, Text) and key.value else ""
                key.place.refuse(f"expected a key that is text, found {key.found()}{hint}")
            if key.value in entries:
                first = entries[key.value].place.line
                place.key(key.value, line).refuse(f"duplicate key (first on line {first})")
            entries[key.value] = self.node(next(self.events), place.key(key.value, line), depth + 1)
        return entries

    def scalar(self, event: yaml.ScalarEvent, place: YamlPosition) -> Text:
        if any("\ud800" <= character <= "\udfff" for character in event.value):
            place.refuse("a surrogate escape (\\uD800 to \\uDFFF) is not text: write it as \\U and 8 digits")
        if not event.implicit[0]:
            return Text(event.value, "str", place)
        tag: str = self.resolver.resolve(yaml.ScalarNode, event.value, (True, False))  # type: ignore[no-untyped-call]  # PyYAML's stubs leave it out
        kind = tag.rpartition(":")[2]
        if kind == "timestamp":
            place.refuse(f"YAML reads {event.value!r} as a date: quote it if it is meant as text")
        if kind in ("int", "float") and ":" in event.value:
            shown = clipped(event.value)
            place.refuse(f"YAML reads {shown!r} as a number in base 60: quote it, or write a time as 90s or 15m")
        return Text(event.value, kind if kind != "value" else "str", place)


def _events(loader: yaml.SafeLoader) -> Iterator[yaml.Event]:
    while loader.check_event():
        yield loader.get_event()  # type: ignore[no-untyped-call]  # PyYAML's stubs leave it out


def _line(event: yaml.Event) -> int:
    assert event.start_mark is not None, "every event of a parsed text has its mark"
    return event.start_mark.line + 1
