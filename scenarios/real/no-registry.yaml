# A parallel server keeps its rate while etcd is down for more than two leases, and no instance changes its role. The job
# would stop if the leader stepped down by its own clock. It would also stop if the first stage looked up the parallel server
# only when it had a result: a slow start delays the first one until etcd is down.
palm: scenario/1
name: real-no-registry
about: The registry is down for 12 s and an instance crashes. A ButterflyServer keeps working.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    shelf: {run: "shelf.py:Shelf", hosts: [one, two], functions: [look]}
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 3, functions: [below], service: {lognormal: {p50: 20ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [shelf.look, primes.below], messages: {count: 200, file: examples/parallel/limits.txt}, rate: 10/s, deadline: 40s}
script:
  - {id: slow-start, when: {event: sent, job: main, nth: 1}, do: busy, who: shelf, by: 2s, for: 1s}
  - {id: dark, after: {step: slow-start, plus: 1500ms}, do: registry.down, for: 12s}
  - {id: die, when: {event: handling, server: shelf, nth: 5, during: dark}, do: crash, who: that}
expect:
  always:
    - {check: one-holder, server: primes}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 9/s, during: dark}
  never:
    - {seen: deposed, server: primes}
    - {seen: deregistered, server: primes}
