# What this proves: delayed watch events are harmless. They arrive up to 18 s late and all at once. Meanwhile, a
# leader's machine goes down and its key is deleted and created again. There is never more than one leader, the job
# finishes, and all views converge. Instances also poll the registry, so a new leader is elected before the events
# arrive. Otherwise the server would have no leader until then.
palm: scenario/1
name: registry-late-watch
about: Watch events arrive late and all at once, including the deletion and recreation of one key.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 20ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 800, file: ../../examples/parallel/limits.txt}, rate: 40/s, deadline: 60s}
script:
  - {id: late, at: 3s, do: registry.lag-watch, by: 60s, for: 18s}
  - {id: die, at: 4s, do: crash, who: leader(primes), memory: kept}
  - {id: back, at: 22s, do: restart, who: "step:die"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: converged, within: 5s, after: late}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: custom, run: "checks.py:leader_elected_while_watch_lagged"}
  sometimes:
    - {seen: elected, server: primes}
