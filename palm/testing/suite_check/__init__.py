"""`pytest --palm-check`: finds races with the tests that a web application already has.

The tests supply the requests and the data, and serial runs supply the right answer. One request goes through these
steps:

1. `recording` watches it pass from the test's client to the application, and copies the database just before its first
   write, with the classes in `databases`.
2. If its endpoint and its writes are new, `scheduler` forks a `child`. The child is a snapshot of the test, with all
   its mocks and settings, and waits until the test has ended.
3. In the child, `replay` serves the application in the simulator, and compares overlapping and interrupted requests
   with serial ones. `sends` does the same for their mail, tasks and other outgoing calls.
4. The result goes to the `ledger`, which all of pytest's workers share, and from there into the `report`.

Under `--palm-check-all`, `direct_calls` records the functions that a test calls as such requests too.
"""
