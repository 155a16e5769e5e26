"""`palm check`: tests a server against its own serial behaviour.

`arguments` generates payloads, `steering` changes them until they `reach` a function's branches, and `workloads`
combines them into concurrent calls. `trials` runs one workload in the simulator, and `judge` compares its outcome with
those of the serial orders. `checker` spends the budget on faults, except for `repeats`.
"""
