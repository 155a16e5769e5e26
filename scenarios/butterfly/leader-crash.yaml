# What this proves: each message is delivered once when a leader crashes with messages in flight, and so does its
# successor. A new leader is elected automatically, clients resend their unfinished messages to it, and workers answer
# duplicates from their dedup tables. If the other instances did not watch the leader's key, the job would stall until
# another instance started.
palm: scenario/1
name: butterfly-leader-crash
about: A ButterflyServer's leader crashes twice with messages in flight, and a new one takes over each time.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 1500, file: examples/parallel/limits.txt}, rate: 50/s, deadline: 60s}
script:
  - {id: first, when: {event: answered, server: primes, nth: 150}, do: crash, who: leader(primes), memory: lost}
  - {id: first-back, after: {step: first, plus: 8s}, do: restart, who: "step:first"}
  - {id: second, at: 20s, do: crash, who: leader(primes), memory: lost}
  - {id: second-back, after: {step: second, plus: 1s}, do: restart, who: "step:second"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 20s, after: second-back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: main, p99: 2s}
  sometimes:
    - {seen: elected, server: primes, during: first}
    - {seen: redelivered, job: main}
