"""`@explore`: reruns a test many times, and injects a fault at a different moment each time.

`decorator` holds the public API. `exploration` spends the budget on the plans that `palm.testing.injection` proposes,
and explains the first failure. A `session` connects it to the test runner.
"""
