# What this proves: a stage that alone cannot reach the next stage's leader reports this as a client would, and a new
# leader is elected. The stage also tells the client which messages went to the old leader, because the client can still
# reach that leader and would keep waiting.
palm: scenario/1
name: butterfly-stage-out-of-reach
about: The stage before a ButterflyServer is cut off from its leader for 8 s. A new leader takes over within 5 s.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: c}, one: {zone: b}, two: {zone: c}, three: {zone: c}, four: {zone: a}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [four], instances: 1, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], functions: [below], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: two-goes, at: 100ms, do: crash, who: two}
  - {id: three-goes, at: 100ms, do: crash, who: three}
  - {id: two-comes, at: 500ms, do: restart, who: two}
  - {id: three-comes, at: 500ms, do: restart, who: three}
  - {id: apart, at: 2s, do: cut, link: "zone:a <-> zone:b", for: 8s}
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 4500ms}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes, during: apart}
