"""`palm reproduce`: runs a message that has failed in production again, in the simulator.

`incidents` reads it, `child_process` starts a process in which `simulated_run` runs it, and `verdicts` compares the
errors.
"""
