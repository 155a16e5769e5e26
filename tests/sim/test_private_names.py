"""The installed libraries still have the undocumented names that `palm.sim.libraries` relies on."""

import inspect
import pkgutil
import re
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from palm.sim import libraries
from palm.sim.libraries import native
from tests.support import forked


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
    modules = [import_module(found.name) for found in pkgutil.walk_packages(libraries.__path__, "palm.sim.libraries.")]
    names = [name for module in modules for name in getattr(module, "PRIVATE_NAMES", ())]
    for table in (native.WRITERS, native.WRITERS_IN_FORKS):
        names += [f"{module}:{path}" for module, paths in table.items() for path in paths]
    installed = [name for name in names if find_spec(re.match(r"\w+", name)[0])]
    assert "django.test.utils:_TestState" in installed
    print([name for name in installed if not exists(name)])


def test_renamed_module_class_or_attribute_is_noticed():
    assert exists("queue:Queue._put") and exists("queue:LifoQueue.mutex")
    assert not any(map(exists, ["queue.old:Queue", "queue:Old._put", "queue:Queue._old", "queue:_old"]))


def test_every_private_name_exists():
    """In another process, because some of Django's modules need settings."""
    code = "from tests.sim.test_private_names import print_missing_names; print_missing_names()"

    done = forked.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], capture_output=True, text=True)

    assert done.stdout == "[]\n", done.stderr
