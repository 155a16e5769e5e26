# What this proves: three changes of etcd's leader, one of them by a crash, cost no lease and depose no ButterflyServer
# leader, although requests go unanswered during each election. All views converge within seconds. Instances that
# mistook an unanswered renewal for a lost lease would register again each time.
palm: scenario/1
name: registry-change-leader
about: The registry's leader changes three times, and no instance loses its lease.
runs: {worlds: [sim, real], seeds: {pinned: [8, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 5/s, deadline: 60s}
script:
  - {id: first, at: 3s, do: registry.change-leader}
  - {id: second, at: 8s, do: crash, who: registry.leader}
  - {id: back, after: {step: second, plus: 1500ms}, do: restart, who: "step:second"}
  - {id: third, at: 11s, do: registry.change-leader}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: converged, within: 5s, after: third}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: lease-expired, server: primes}
    - {seen: deregistered, server: primes}
    - {seen: deposed, server: primes}
