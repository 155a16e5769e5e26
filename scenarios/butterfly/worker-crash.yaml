# What this proves: each message is delivered once when two workers crash with messages in progress. The leader
# reassigns those messages as soon as the registry reports the workers gone, and the workers rejoin after a restart.
# Without reassignment, the messages would wait until their deadlines.
palm: scenario/1
name: butterfly-worker-crash
about: Two workers crash while running messages, which are reassigned to other workers.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 5, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 1500, file: examples/parallel/limits.txt}, rate: 60/s, deadline: 60s}
script:
  - {id: first, when: {event: answered, server: primes, nth: 150}, do: crash, who: that, memory: lost}
  - {id: second, when: {event: handling, server: primes, nth: 450}, do: crash, who: that, memory: lost}
  - {id: first-back, after: {step: first, plus: 9s}, do: restart, who: "step:first"}
  - {id: second-back, after: {step: second, plus: 9s}, do: restart, who: "step:second"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 20s, after: second-back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: primes}
