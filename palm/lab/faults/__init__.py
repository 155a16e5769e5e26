"""The faults of `palm simulate --explore`: their steps, their runs, and the judgement of those runs.

`palm.lab.kill_search` plans the kills of servers, and `plan` the other kinds. Each fault is one ordinary `intercept`
step at the end of the script. Until it fires, the run equals the scenario's own, so counting that run's effects is
enough to aim it.
"""
