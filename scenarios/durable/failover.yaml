# What this proves: a named job repeats the work of commits that the journal has lost, and skips nothing. The journal
# fails over to a lagging standby twice, and the second failover also loses the claim of a restarted client.
palm: scenario/1
name: durable-failover
about: A keyed stream with windows gives the result of a serial computation although its journal loses its last commits.
runs: {worlds: [sim], seeds: {pinned: [3], sweep: 200}}
clock: {limit: 65s, settle: 40s}
world:
  hosts: {edge: {}, one: {}}
  servers:
    users: {run: "stream.py:Users", hosts: [one], service: 10ms}
    minutes: {run: "stream.py:Minutes", hosts: [one], service: 10ms}
programs:
  - {id: stream, host: edge, run: "stream.py:main"}
script:
  - {id: first, at: 1s, do: journal.lose-commits, for: 600ms}
  - {id: second, at: 2s, do: journal.lose-commits, for: 2s}
  - {id: kill, at: 2200ms, do: client.crash, client: stream}
