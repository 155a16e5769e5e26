"""Reads from the user's source files, without executing them, which globals a function or application may use.

The answers may include too much, because an attribute is taken for any imported file's global of the same name.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from palm.scenario.sources import CodeRef

_Function = ast.FunctionDef | ast.AsyncFunctionDef
_MUTABLE = ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp | ast.GeneratorExp | ast.Call
_RETURN_CONSTANTS = {"os.environ.get", "os.getenv", "int", "float", "Decimal", "decimal.Decimal"}
_CONTAINER_METHODS = {*dir(dict), *dir(list)}


class Global(NamedTuple):
    file: Path
    name: str


def global_of(code: CodeRef) -> Global:
    return Global(code.file.resolve(), code.class_name)


@dataclass
class _Definition:
    """The top-level statements that create or configure one global. Attributes are listed with a leading dot."""

    mentions: set[str] = field(default_factory=set)
    mentions_on_import: set[str] = field(default_factory=set)
    mentions_on_call: set[str] = field(default_factory=set)
    """The names in a function's or constructor's own statements, without those in nested functions."""
    is_mutable: bool = False
    is_function: bool = False


@dataclass(eq=False)
class _Body:
    """A function or method."""

    name: str
    mentions: set[str]
    assigned: set[str]

    @property
    def names(self) -> set[str]:
        return self.assigned | {mention.strip(".()") for mention in self.mentions}


@dataclass
class _Source:
    definitions: dict[str, _Definition] = field(default_factory=lambda: defaultdict(_Definition))
    imports: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The last part of the module's name, and the original name, for each name in a `from` import."""
    functions: list[_Body] = field(default_factory=list)
    changed: set[str] = field(default_factory=set)


class GlobalUses:
    """The globals of some files, and the references between them."""

    def __init__(self, files: Iterable[Path]) -> None:
        self._sources = {file: _read(file) for file in files}
        self.definitions: dict[Global, _Definition] = {}
        self._named: dict[str, set[Global]] = defaultdict(set)
        self._assigned: set[str] = set()
        self._changed = {name for source in self._sources.values() for name in source.changed}
        for file, source in self._sources.items():
            self._assigned.update(*(function.assigned for function in source.functions))
            for name, definition in source.definitions.items():
                self.definitions[Global(file, name)] = definition
                self._named[name].add(Global(file, name))

    def used_by(self, start: Global, stop_at: Iterable[Global] = ()) -> set[Global]:
        """Return a global, and all those that it refers to, directly or not, except through those in `stop_at`."""
        ends = {end for file, name in stop_at for end in self._resolve(file, [name])}
        found = self._resolve(start.file, [start.name])
        pending = list(found)
        for user in pending:
            new = self._resolve(user.file, self.definitions[user].mentions) - found
            found |= new
            pending += new - ends
        return found

    def captured_by(self, users: Iterable[Global]) -> set[Global]:
        """Return the globals whose values `users` take on import, as in `app = create_app(charges)`."""
        direct = {
            used
            for user in users
            for used in self._resolve(user.file, self.definitions[user].mentions_on_import) - {user}
        }
        return direct.union(*(self._resolve(used.file, self.definitions[used].mentions_on_call) for used in direct))

    def named_in_functions(self, users: Iterable[Global]) -> set[Global]:
        functions = [user for user in users if self.definitions[user].is_function]
        return {used for user in functions for used in self._resolve(user.file, self.definitions[user].mentions)}

    def is_variable(self, candidate: Global) -> bool:
        """Whether a global may change after the import."""
        return self.definitions[candidate].is_mutable or candidate.name in self._changed or self.is_assigned(candidate)

    def is_assigned(self, candidate: Global) -> bool:
        return candidate.name in self._assigned

    def assigned_by(self, start: Global) -> set[str]:
        """Return the names of the globals, attributes and keys that a function or its callees assign."""
        return {name for function in self._called_by(start) for name in function.assigned}

    def records_for(self, reader: Global, fakes: Iterable[Global]) -> set[str]:
        """Return the names that the fakes use, and that a check or program also uses in functions of its own.

        A pool's counter is not among them, because both use it through the pool's functions.
        """
        own, theirs = self._called_by(reader), {function for fake in fakes for function in self._called_by(fake)}
        counters = {name for function in own & theirs for name in function.assigned}
        # A function such as `close_all` may reset the counter.
        used = {name for function in own - theirs for name in function.names - (function.assigned & counters)}
        return used & {name for function in theirs for name in function.names}

    def _called_by(self, start: Global) -> set[_Body]:
        reached = {used.name for used in self.used_by(start)}
        functions = {function for source in self._sources.values() for function in source.functions}
        pending = set(functions)
        while called := {function for function in pending if function.name in reached}:
            pending -= called
            for function in called:
                reached |= {mention.strip(".()") for mention in function.mentions if mention.startswith(".")}
        return functions - pending

    def _resolve(self, file: Path, mentions: Iterable[str]) -> set[Global]:
        source, found = self._sources.get(file, _Source()), set()
        for mention in mentions:
            if mention in source.definitions:
                found.add(Global(file, mention))
                if mention not in source.imports:
                    found |= self._extensions_of(Global(file, mention))
                    continue
            module, name = source.imports.get(mention, ("", mention.strip(".()")))
            others = {other for other in self._named[name] if other.file != file}
            if mention.endswith("()"):  # `charges.keys()` does not use a variable named `keys`
                others = {other for other in others if self.definitions[other].is_function}
            matches = {other for other in others if other.file.stem == module} or others
            found.update(matches, *map(self._extensions_of, matches))
        return found

    def _extensions_of(self, original: Global) -> set[Global]:
        """Return the statements of other files that configure a global, such as routes of an imported application."""
        return {other for other in self._named[original.name] if other.name in self._sources[other.file].imports}


def _read(file: Path) -> _Source:
    try:
        return _parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):  # loading the file reports these
        return _Source()


@lru_cache(maxsize=4096)
def _parse(text: bytes) -> _Source:
    tree, source = ast.parse(text), _Source()
    source.changed = _owners_of_targets(tree)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            module = (node.module or "").rpartition(".")[2]
            source.imports |= {alias.asname or alias.name: (module, alias.name) for alias in node.names}
        for child in ast.iter_child_nodes(node):
            if isinstance(child, _Function) and child.name != "__init__":
                is_special = isinstance(node, ast.ClassDef) and child.name.startswith("__")
                name = vars(node)["name"] if is_special else child.name
                source.functions.append(_Body(name, _mentions(child), _assigned_in(child)))
    statements = list(_top_level(tree))
    own_functions = {statement.name for statement in statements if isinstance(statement, _Function)}
    modules = {(a.asname or a.name) for node in statements if isinstance(node, ast.Import) for a in node.names}
    for statement in statements:
        _add(statement, source, own_functions | modules)
    for name in _declared_global(tree):  # a function such as `reset` may be the only place that creates it
        source.definitions.setdefault(name, _Definition())
    return source


def _top_level(parent: ast.AST) -> Iterator[ast.stmt]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.If) and "__name__" in _mentions(node.test):
            continue
        if isinstance(node, ast.If | ast.Try | ast.ExceptHandler):
            yield from _top_level(node)
        elif isinstance(node, ast.stmt):
            yield node


def _add(statement: ast.stmt, source: _Source, not_configurable: Collection[str]) -> None:
    executed = list(_executed_on_import(statement))
    on_import = {name for node in executed for name in _names_of(node)}
    if isinstance(statement, _Function | ast.ClassDef):
        names = {statement.name}
        for decorator in statement.decorator_list:  # a route belongs to its application
            for owner in _configured_by(decorator, not_configurable):
                source.definitions[owner].mentions.add(statement.name)
    elif isinstance(statement, ast.Expr):
        names = _configured_by(statement.value, not_configurable)
    else:
        names = {_root(node) for node in executed if _is_target(node)}
        if isinstance(statement, ast.For | ast.With):
            names |= on_import.intersection(source.definitions).difference(not_configurable)
    is_mutable = any(isinstance(node, _MUTABLE) and not _returns_constant(node) for node in executed)
    is_logger = isinstance(statement, ast.Assign) and any(name.endswith("getLogger") for name in on_import)
    is_cached = any(name.endswith("cache") for name in on_import)
    changes_itself = isinstance(statement, ast.ClassDef) and "cls" in _owners_of_targets(statement)
    for name in names:
        definition = source.definitions[name]
        definition.mentions |= _mentions(statement)
        definition.mentions_on_import |= on_import
        definition.mentions_on_call |= _mentions_on_call(statement)
        definition.is_mutable |= (is_mutable and not is_logger) or is_cached or changes_itself
        definition.is_function |= isinstance(statement, _Function)


def _returns_constant(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func) in _RETURN_CONSTANTS


def _configured_by(expression: ast.expr, not_configurable: Collection[str]) -> set[str]:
    """Return `app` for both `app.get("/")` and `add_routes(app)`."""
    match expression:
        case ast.Call(ast.Name(), arguments):
            return {name for name in map(_root, arguments) if name and name not in not_configurable}
        case ast.Call() | ast.Attribute() if _root(expression) not in not_configurable:
            return {_root(expression)}
    return set()


def _executed_on_import(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    is_function = isinstance(node, _Function | ast.Lambda)
    children = (
        [vars(node)["args"], *vars(node).get("decorator_list", ())] if is_function else ast.iter_child_nodes(node)
    )
    for child in children:
        yield from _executed_on_import(child)


def _mentions_on_call(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.ClassDef):
        constructors = (child for child in statement.body if isinstance(child, _Function) and child.name == "__init__")
        statement = next(constructors, statement)
    if not isinstance(statement, _Function):
        return set()
    executed = (node for child in statement.body for node in _executed_on_import(child))
    return _mentions(statement) & {name for node in executed for name in _names_of(node)}


def _mentions(node: ast.AST) -> set[str]:
    match node:
        case ast.Call(ast.Attribute(owner, method), arguments, keywords) if method in _CONTAINER_METHODS:
            return {f".{method}()"}.union(*map(_mentions, [owner, *arguments, *keywords]))
    found = set(_names_of(node)).union(*map(_mentions, ast.iter_child_nodes(node)))
    if isinstance(node, _Function):
        inside = list(ast.walk(node))
        local = {child.id for child in inside if isinstance(child, ast.Name) and _is_target(child)}
        local |= {child.arg for child in ast.walk(node.args) if isinstance(child, ast.arg)}
        found = (found - local) | _declared_global(node) | _mentions(node.args)
        if found & {"getattr", "globals", "vars"}:
            strings = [child.value for child in inside if isinstance(child, ast.Constant)]
            found |= {string for string in strings if isinstance(string, str)}
    return found


def _names_of(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Name):
        yield node.id
    elif isinstance(node, ast.Attribute) and _root(node) != "history":
        yield f".{node.attr}"


def _assigned_in(function: ast.AST) -> set[str]:
    assigned, declared = set(), _declared_global(function)
    for node in filter(_is_target, ast.walk(function)):
        match node:
            case ast.Name(name) if name in declared:
                assigned.add(name)
            case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(str(name))):
                assigned.add(name)
            case ast.Subscript(ast.Name(name), ast.Constant()):
                assigned.add(name)
    return assigned


def _owners_of_targets(tree: ast.AST) -> set[str]:
    """Return `Ledger` for a statement such as `Ledger.total += 1`."""
    return {_root(node) for node in ast.walk(tree) if isinstance(node, ast.Attribute) and _is_target(node)}


def _declared_global(function: ast.AST) -> set[str]:
    return {name for node in ast.walk(function) if isinstance(node, ast.Global) for name in node.names}


def _is_target(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store)


def _root(node: ast.AST) -> str:
    """Return `app` for an expression such as `app.config["x"].get()`, or "" if it does not begin with a name."""
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else ""
