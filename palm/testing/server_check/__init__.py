"""`palm check`: tests a server against its own serial behaviour.

`arguments` generates payloads, `steering` changes them until they `reach` a function's branches, and `workloads`
combines them into concurrent calls. `trials` runs one workload in the simulator, and `judge` compares its outcome with
those of the serial orders. `checker` spends the budget on faults, except for `repeats`.

`palm check` changes one argument at a time, up to 60 times for each function, and keeps the calls that reach something
new. It tries:

- Each value of a `Literal` or an enum, and each optional parameter or field.
- The strings and numbers that the function compares an argument or a dict's key with, and the numbers next to those.
- While a branch is unreached, also zero and the other numbers that the function has read or compared. A number above
  ten million is left out, and so is one that makes the call do many times more work.

Up to 30 further calls have longer lists. Their lengths are the numbers up to 100 that the function compares, and two
calls with the longest list that fits a limit then race. A call with a `dict` also races with one that has another key.

`--examples` chooses up to six calls of each function, from the first 50 that each test made to the server. It prefers
those that differ in their fields, their outcomes and the calls before them. A call that changes data races with itself
and with up to three later calls of its test. It also gets faults, unless an earlier call has taken the same path. Its
strings are varied as in generated calls. Of a large file, only about 2,000 varied calls are compared.

A checked function has had its required runs. If it is `async` or has a `concurrency` above 1, it has also raced with
itself on one instance, where calls share memory. A run is skipped if it would repeat an earlier one. The
remaining budget goes to optional runs: other pairs on one instance, three concurrent calls, and faults during races.

In a saved call, an argument becomes a `$result` if an earlier call returned that value before the test passed it. A
number must also have been the whole result, or a field that is named like an id or like the argument, and arguments
such as `amount` keep their numbers. An id that is part of a longer string, or the key of a dict, stays as it is.

The required runs have delays and faults at the operations in a function's helpers, libraries and tasks too, and at the
first three writes of a loop.

If a replayed run passes, the command explores its calls again, in case the bug has only moved.
"""
