"""Injects faults into a simulated run, and searches for the faults that make it fail.

A `plan` names the seed and the faults of one run, and `search` chooses the next plan. `runner` executes it, while
`injector` injects its faults. If the run raises an exception, `expected_errors` asks `palm.search.judge` whether
the faults explain it. `descriptions` puts the faults into words.
"""
