"""Runs scenarios on real processes, with ZeroMQ and etcd, using the same files, faults and checks as the simulator.

One process, the *scenario runner* (called the director in the code), coordinates a run. It starts in `run` and owns a
`testbed`, which is built from `instances`, `collector`, `registered` and `etcd_faults`. Every other process starts in
`process` and becomes a `server` or a `client`, with an `agent` that injects its local `faults`. `orders`, `channel` and
`outbox` implement the communication between them.
"""
