"""The `explore` decorator, which reruns a test with a fault injected at each step that its servers perform.

The module `decorator` holds the public API. `search` chooses the next run, `runner` executes it, and `injector` injects
the faults listed in its `plan`. `excuses` decides whether an exception was an acceptable consequence of those faults.
"""
