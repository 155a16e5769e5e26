"""The machinery of `palm check`, which tests a server against its own serial behaviour.

`arguments` generates payloads, `steering` changes them until they `reach` a function's branches, and `workloads`
combines them into concurrent calls. `trials` runs one workload in the simulator, `state` reads what it left behind, and
`checking` masks the ids and times in that. `oracle` compares an outcome with those of the serial orders. `checker`
spends the budget on `explore`'s faults, except for `repeats`. `guard` keeps the user's code away from real data.
"""
