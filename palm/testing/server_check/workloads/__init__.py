"""Finds the calls and states that take a server's functions down different paths, and combines them into workloads.

The search in `probing` is breadth-first. Each call that changes the state in a new way leads to a state in which all
functions are tried again, with the values that have appeared so far. `experiments` then changes the arguments of a call
one at a time, and `limits` repeats it. The `Catalog` keeps each call that reaches something new as a `Case`, and
`ranking` chooses the races and faults of each case.
"""
