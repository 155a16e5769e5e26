"""The etcd client: deadlines, failover, authentication and watch resumption.

Production and the simulator run the same etcd client code. Production and the simulator differ only in their
implementations of `Connection`, which talks to one etcd member, and `Scheduler`, which provides time and tasks.
"""
