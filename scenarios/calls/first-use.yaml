# What this proves: if a function first uses its store while the registry is down, that message fails with an error, and
# later messages connect once the registry is back. If the first failure were cached, the instance would never reach its
# store.
palm: scenario/1
name: first-use
about: A function first uses its store while the registry is down. Later messages can still reach the store.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 40s, settle: 25s}
world:
  hosts: {edge: , one: }
  servers:
    shelf: {run: "scenarios/calls/shelf.py:Shelf", hosts: [one], functions: [note]}
load:
  - {id: early, client: edge, route: [shelf.note], messages: {count: 6, payload: numbers}, rate: 1/s}
  - {id: late, client: edge, route: [shelf.note], messages: {count: 10, payload: numbers}, start: 14s}
script:
  - {id: away, at: 2s, do: registry.down, for: 8s}
expect:
  finally: [{check: exactly-once, job: late}]
  sometimes: [{seen: failed, job: early}]
