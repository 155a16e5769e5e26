"""Simulated threads share exactly the state that real threads share, however a library keeps it."""

import importlib
import sys
from itertools import product

import pytest

from palm import RegisteredServer
from palm.sim.user_code import sandbox
from palm.testing import simulate

LIBRARY = """
import abc, contextlib, contextvars, os, threading, time
from threading import local
import asgiref.local

class Initialized(local):
    def __init__(self, first, *, second):
        self.value = first + second

class Lock(abc.ABC, contextlib.ContextDecorator, local):
    value = "default"
    def __enter__(self): pass
    def __exit__(self, *error): pass

class Derived(Lock):
    pass

class Slotted(local):
    __slots__ = ("value",)

class Computed(local):
    def __init__(self):
        self.history = ["first"]
    value = property(lambda self: self.history[-1], lambda self, value: self.history.append(value))

class Delegating(local):
    def __getitem__(self, name):
        return self.__dict__[name]
    def __getattr__(self, name):
        return "absent"
    def __setattr__(self, name, value):
        super().__setattr__(name, value.upper())

class Variable:
    def __init__(self):
        self.variable = contextvars.ContextVar("value", default="default")
    value = property(lambda self: self.variable.get(), lambda self, value: self.variable.set(value))

class Keyed:
    def __init__(self, key):
        self.key, self.values = key, dict()
    value = property(lambda self: self.values.get(self.key()), lambda self, to: self.values.update({{self.key(): to}}))

def create():
    return [{}]

def use_in_threads(states):
    seen, turns = [], [threading.Event() for _ in range(5)]
    def use(number):
        for turn in (number, number + 2):
            turns[turn].wait()
            seen.append(str(getattr(states[0], "value", None)))
            states[0].value = f"turn {{turn}}"
            turns[turn + 1].set()
    threads = [threading.Thread(target=use, args=[number]) for number in range(2)]
    for thread in threads:
        thread.start()
    turns[0].set()
    for thread in threads:
        thread.join()
    return seen

EARLY = create()
"""
STATES = (
    "local()",
    "threading.local()",
    "Initialized('a', second='b')",
    "Lock()",
    "Derived()",
    "Slotted()",
    "Computed()",
    "Delegating()",
    "Variable()",
    "asgiref.local.Local()",
    "asgiref.local.Local(thread_critical=True)",
    "Keyed(lambda: threading.get_ident())",
    "Keyed(lambda: threading.get_native_id())",
    "Keyed(lambda: threading.current_thread())",
    "Keyed(lambda: os.getpid())",
)
MOMENTS = ("before the simulation", "in a call", "in a call that imports the library")


@pytest.fixture(scope="module")
def libraries(tmp_path_factory):
    """For each state, the name of a library that keeps it, and what real threads see of it."""
    folder = tmp_path_factory.mktemp("state") / "site-packages"
    folder.mkdir()
    names = {state: f"keeps_state_{number}" for number, state in enumerate(STATES)}
    for state, suffix in product(STATES, ("", "_late")):
        (folder / f"{names[state]}{suffix}.py").write_text(LIBRARY.format(state))
    sandbox._uninstall()  # another test's world may have left the replacements in place
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        modules = {state: importlib.import_module(name) for state, name in names.items()}
        yield {state: (one.__name__, one.use_in_threads(one.create())) for state, one in modules.items()}
    for name in [name for name in sys.modules if name.startswith("keeps_state_")]:
        del sys.modules[name]


class User(RegisteredServer):
    def use(self, arguments: tuple[str, str]) -> list[str]:
        name, moment = arguments
        library = importlib.import_module(f"{name}_late" if "imports" in moment else name)
        return library.use_in_threads(library.create() if moment == "in a call" else library.EARLY)


@pytest.mark.parametrize("moment", MOMENTS)
def test_simulated_threads_see_what_real_threads_see(libraries, moment):
    with simulate(User, name="user") as sim:
        client = sim.client()
        seen = {one: client.call("user.use", [name, moment], returns=list[str]) for one, (name, _) in libraries.items()}
    assert seen == {state: expected for state, (_, expected) in libraries.items()}
