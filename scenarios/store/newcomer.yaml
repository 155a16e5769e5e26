# What this proves: a store survives when the registry restarts empty and an instance without a replica is elected
# first. The registry has no record of the store, but clients tell the new leader about a higher term. It therefore
# waits, and then asks every instance for its replica. If it started an empty store, the writes of its functions would
# be lost.
palm: scenario/1
name: store-newcomer
about: The registry loses its data and an instance without a replica is elected first. No write is lost.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2, 3], sweep: 200}}
clock: {limit: 60s, settle: 3s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    notes: {run: "notes.py:Notes", hosts: [one, two], instances: 2}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: keep, client: edge, route: [notes.keep], messages: {count: 50, payload: numbers}, rate: 5/s}
  - {id: look, client: edge, route: [notes.look], messages: {count: 50, payload: numbers}, start: 20s}
script:
  - {id: lost, at: 4s, do: registry.forget, for: 2s}
  - {id: late, at: 4s, do: cut, link: "two <-> registry", for: 2700ms}
  - {id: die, at: 4500ms, do: crash, who: "notes[0]"}
  - {id: begin, at: 5s, do: restart, who: "notes[0]"}
expect:
  finally:
    - {check: exactly-once, job: keep}
    - {check: exactly-once, job: look}
    - {check: drained, job: look}
