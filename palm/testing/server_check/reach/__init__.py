"""Finds the code of a server that no call has reached, and that may write shared data.

Without this, a function that declines every generated call would pass `palm check`:

    def redeem(self, code):
        if code.startswith("GIFT-"):
            self.store.put(code, b"used")

The calls with "a" and "b" never race, because they never write. The command must report the last line instead. That
takes three steps:

1. `tracing` records the instructions that each function has run. While the function's variables still exist, it also
   records what its names refer to (`referents`), the values that it compares (`comparisons`), and which branches of a
   library are switched off (`settings`).
2. `unreached` compares that record with the function's source, and finds the calls that were never made.
3. `writes` decides which of those calls may write, with the help of the name patterns in `write_names`.

The other modules are tools: `source` finds a function's syntax tree, `spans` maps instructions to its nodes, and
`values` inspects the user's objects without running their code.

Runs trace the user's code and all libraries except those in `frameworks`. When a traced
function returns, its names are looked up. A call that never ran may write if it names a function whose source may
write, or a method of a driver or framework that is not a known read. If the lookup fails, as for a variable of the
unreached branch, the name decides: most names count in the user's code, and names such as `save` in a library.
Functions in the tables that the code uses count as calls. `except` blocks count only until the function has written
something.

A library's branch is left out if a setting switches it off: a constant argument, a global constant, an attribute that
only a constructor assigns, the platform, or one of Django's settings.
"""
