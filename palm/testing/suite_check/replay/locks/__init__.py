"""Watches the locks that a test's settings disable, and makes them work in a second run.

Code that is right in production still races in its tests if SQLite drops its `FOR UPDATE`, if its lock is a key in a
local cache, or if the lock is a mock. That both requests took a lock proves little, because they may use a value from
before it, or ignore that it was taken. So an error becomes a question only if it disappears once the lock works.

The check repeats the overlap with the working lock. It also lets one request run just before the other takes the lock,
which exposes a value that was read too early.
"""
