"""The etcd client: deadlines, failover, authentication and watch resumption.

Production and the simulator run this same code. Each supplies only a `Connection` to one etcd member and a `Scheduler`.
"""
