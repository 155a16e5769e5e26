"""Runs test scenarios on real processes, with ZeroMQ and etcd, using the same scenario files, faults and checks as the
simulator.

One process, the *scenario runner*, coordinates a test run. The runner's entry point is the `run` module, and the
`testbed` module manages the processes and the etcd cluster under test. All processes except the runner start in the
`process` module, and each acts as a server or a client. In each server or client process, the `agent` module injects
faults. The `config`, `channel` and `outbox` modules carry configuration and events between those processes and the
scenario runner.
"""
