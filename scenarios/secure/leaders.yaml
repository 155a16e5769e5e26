# What this proves: connections within a server also switch to secure mode: from workers to their leader, and from a
# store primary to its replicas. A peer that kept using the old address would delay the switch and eventually be cut
# off.
palm: scenario/1
name: secure-leaders
about: Workers and store replicas switch over when a cluster becomes secure under load.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], functions: [below], service: {lognormal: {p50: 8ms, p99: 38ms}}}
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three], service: 2ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 120, file: examples/parallel/limits.txt}, rate: 20/s}
stores:
  - {id: kv, server: clean, clients: [edge], operations: 40, keys: 4, pause: 125ms}
script:
  - {id: locked, at: 2s, do: secure}
expect:
  always:
    - {check: linearizable, store: kv, model: register}
  finally:
    - {check: exactly-once, job: main}
    - {check: no-orphans}
    - {check: custom, run: "checks.py:all_switched_to_secure_mode"}
