"""`python -m bench.harness.child module:function '{"argument": ...}'`: call the function and print its result as JSON.

If the function is a generator, it is advanced once for each line on stdin, and each value is printed.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Generator
from contextlib import closing
from importlib import import_module


def main() -> None:
    module, _, function = sys.argv[1].partition(":")
    result = getattr(import_module(module), function)(**json.loads(sys.argv[2]))
    if not isinstance(result, Generator):
        print(json.dumps(result))
        return
    with closing(result):
        for _ in sys.stdin:
            print(json.dumps(next(result)), flush=True)


if __name__ == "__main__":
    main()
