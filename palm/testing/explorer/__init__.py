"""The `explore` decorator, which reruns a test many times and injects a fault at a different moment each time.

The module `decorator` holds the public API. The module `search` chooses the random seed and faults of the next test
run. The module `runner` executes that run, and the module `injector` injects the faults during the run. If the test
raises an exception, the module `expected_errors` decides whether the exception is a bug or an acceptable consequence of
the injected faults.
"""
