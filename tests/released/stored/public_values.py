"""Builds a value of every public class from its signature. This file works with every release.

As a program, it writes the pickles of the classes and values to standard output.
"""

from __future__ import annotations

import contextlib
import inspect
import pickle
import sys

import palm
import palm.errors
import palm.testing

BY_NAME = {
    "at": 1.0, "back_after": 2.0, "between": "a <-> b", "chunk": 5, "columns": ["a", "b"], "delimiter": ";",
    "config": {"client.id": "shop"}, "error": None, "follow": False, "format": "csv", "headers": {"user": "ann"},
    "key": "id", "kind": "get", "partition": 3, "path": "/data/in.csv", "reason": "full", "sql": "SELECT 1 AS id",
    "state": "done", "url": "postgresql://ann:secret@127.0.0.1/shop", "value": b"7",
}  # fmt: skip
FILES_OPTIONS = [
    {"select": ["a"]}, {"replace": True}, {"partition_by": "day"}, {"incremental": True}, {"types": {"a": int}},
    {"incremental": True, "continues": "sales"}, {"nulls": ["NA"]}, {"storage_options": {"anon": True}},
]  # fmt: skip
"""Options that are valid only together, or whose names other classes use for other values."""
BY_HINT = {"str": "text", "int": 7, "float": 60.0, "bytes": b"7", "Any": 7, "list": [7], "Sequence": [7], "tuple": ()}


def public_classes():
    """Yield the module and the name of each class that the release exports."""
    for module in (palm, palm.errors, palm.testing):
        own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
        for name in getattr(module, "__all__", own):
            if inspect.isclass(getattr(module, name)):
                yield module.__name__, name


def arguments_for(cls):
    """Yield keyword arguments: only the required ones, and then with each optional one that has a sample."""
    try:
        parameters = inspect.signature(cls).parameters.values()
    except ValueError:  # an exception with the built-in constructor
        parameters = ()
    named = [one for one in parameters if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)]
    required = {one.name: sample_for(one) for one in named if one.default is one.empty}
    yield required
    if cls.__name__ == "Files":
        yield from (required | options for options in FILES_OPTIONS)
    for one in named:
        if one.name in BY_NAME and one.name not in required:
            yield required | {one.name: BY_NAME[one.name]}
        if one.name == "url":
            yield required | {"url": "sqlite:////data/shop.db"}


def sample_for(parameter):
    hint = str(getattr(parameter.annotation, "__forward_arg__", parameter.annotation))
    return BY_NAME.get(parameter.name, BY_HINT.get(hint.partition("[")[0].partition(" ")[0]))


def pickles():
    """Yield the module, the name, the arguments and the pickle of each value. A class itself has no arguments."""
    for module, name in public_classes():
        cls = getattr(sys.modules[module], name)
        yield module, name, None, pickle.dumps(cls)
        for arguments in arguments_for(cls):
            # A handle on a live object, such as a job, cannot be made or pickled here, and no user has its pickle.
            with contextlib.suppress(Exception):
                value = cls(**arguments)
                pickle.loads(pickle.dumps(value))  # the oldest release cannot load some of its own errors
                if None not in (arguments[name] for name in arguments if name != "error"):
                    yield module, name, arguments, pickle.dumps(value)


if __name__ == "__main__":
    sys.stdout.buffer.write(pickle.dumps(list(pickles())))
