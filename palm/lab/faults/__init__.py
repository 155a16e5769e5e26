"""The faults of `palm simulate --explore`: their steps, their runs, and the judgement of those runs.

`palm.search` plans the faults and explains their errors. Each fault is one `intercept` step at the end of the script.
Until it fires, the run equals the scenario's own, so counting that run's effects is enough to aim it.
"""
