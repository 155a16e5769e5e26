"""`explore`: reruns a test with a fault at each point where its servers do something.

`decorator` is the public face. `search` decides which run comes next, `runner` performs it, `injector` puts the faults
of a `plan` into it, and `excuses` decides whether an exception was an acceptable consequence of those faults.
"""
