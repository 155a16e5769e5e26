# What this proves, in the simulator and on real processes: no message is lost or delivered twice when two successive leaders are killed with
# messages in flight. The second is never restarted, so the job would stall if the others did not watch the leader's
# key. The registry then restarts empty, and the next leader still gets a term above all earlier ones. Leases last two
# seconds, to keep the run short on real processes.
palm: scenario/1
name: real-leader-crash
about: A leader is killed twice with messages in flight, and then the registry loses its data.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 2s, renew: 600ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 30ms, p99: 90ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 280, file: examples/parallel/limits.txt}, rate: 20/s, deadline: 40s}
script:
  - {id: first, when: {event: answered, server: primes, nth: 27}, do: crash, who: leader(primes), memory: lost}
  - {id: first-back, after: {step: first, plus: 3s}, do: restart, who: "step:first"}
  - {id: second, at: 8500ms, do: crash, who: leader(primes), memory: lost}
  - {id: forgotten, at: 10s, do: registry.forget, for: 500ms}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 15s, after: first-back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes, during: first}
    - {seen: redelivered, job: main}
