"""`palm.sim.libraries` lists the undocumented names that it relies on, and the installed libraries still have them."""

import ast
import inspect
import pkgutil
import re
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from palm.sim import libraries
from palm.sim.libraries import duckdb, native
from tests.support import forked

MODULES = [import_module(found.name) for found in pkgutil.walk_packages(libraries.__path__, "palm.sim.libraries.")]
DOCUMENTED = {"_base_manager", "_getframe", "_meta"}
ONLY_IN_OLD_VERSIONS = {"_preserve_context", "_Session__binds"}
PALMS_OWN = {"_is_listening"}


def listed_names(module):
    """Return the names in a module's tables, each as `module:Class.attribute`."""
    names = list(getattr(module, "PRIVATE_NAMES", ()))
    if module is native:
        clients = {name: f"{row.in_checks} {row.in_sandbox}".split() for name, row in native.CLIENTS.items()}
        for table in (clients, native.WRITERS, native.WRITERS_IN_FORKS):
            names += [f"{name}:{path}" for name, paths in table.items() for path in paths]
    if module is duckdb:  # `confine` skips a missing name, so a renamed function would be able to write
        names += [f"duckdb:{name}" for name in (*duckdb._QUERIES, "DuckDBPyConnection", "Error")]
        names += [f"duckdb:DuckDBPyRelation.{name}" for name in duckdb._WRITERS]
    return names


def private_words(text):
    return set(re.findall(r"\b_(?!_|palm_)\w+", text))


def used_names(node):
    """Yield the attributes, imports and strings of a syntax tree. `getattr` and patches take names as strings."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Assign([ast.Name("PRIVATE_NAMES")]):
            return
        case ast.Attribute(attr=text) | ast.Constant(str(text)) | ast.alias(text) | ast.ImportFrom(str(text)):
            yield text
    for child in ast.iter_child_nodes(node):
        yield from used_names(child)


def unlisted_names(source, listed):
    """Return the names with a leading underscore that `source` uses and `listed` omits."""
    used = private_words(" ".join(used_names(ast.parse(source))))
    return used - private_words(" ".join(listed)) - DOCUMENTED - ONLY_IN_OLD_VERSIONS - PALMS_OWN


def exists(name):
    """Whether `module:Class.attribute` exists. An attribute of instances must appear in the source of its holder."""
    holder_name, attribute = re.fullmatch(r"(.*?)\.?(\w+)", name).groups()
    try:
        holder = pkgutil.resolve_name(holder_name)
    except (ImportError, AttributeError):
        return False
    if hasattr(holder, attribute):
        return True
    sources = map(inspect.getsource, holder.__mro__[:-1] if isinstance(holder, type) else [holder])
    return any(re.search(rf"""self\.{attribute}(: .*)? = |["']{attribute}["']""", source) for source in sources)


def print_missing_names():
    import django.conf

    django.conf.settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
    django.setup()
    names = [name for module in MODULES for name in listed_names(module)]
    installed = [name for name in names if find_spec(re.match(r"\w+", name)[0])]
    assert "django.test.utils:_TestState" in installed
    print([name for name in installed if not exists(name)])


def test_renamed_module_class_or_attribute_is_noticed():
    assert exists("queue:Queue._put") and exists("queue:LifoQueue.mutex")
    assert not any(map(exists, ["queue.old:Queue", "queue:Old._put", "queue:Queue._old", "queue:_old"]))


@pytest.mark.parametrize(
    "source",
    ["pool._size", "pool._size = 1", "getattr(pool, '_size')", "from db import _size", "from db._size import MAX"],
)
def test_omitted_name_is_noticed(source):
    assert unlisted_names(source, ["db:Pool._max_size"]) == {"_size"}
    assert not unlisted_names(source, ["db:Pool._size"])


def test_every_private_name_is_listed():
    unlisted = {module.__name__: unlisted_names(inspect.getsource(module), listed_names(module)) for module in MODULES}

    assert not {module: names for module, names in unlisted.items() if names}


def test_every_private_name_exists():
    """In another process, because some of Django's modules need settings."""
    code = "from tests.sim.test_private_names import print_missing_names; print_missing_names()"

    done = forked.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], capture_output=True, text=True)

    assert done.stdout == "[]\n", done.stderr
