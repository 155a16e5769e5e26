# What this proves: a flaky function with retries produces one result per message, even when an instance crashes and
# restarts while messages are waiting for their next try.
palm: scenario/1
name: retries
about: An instance crashes while messages are waiting for a retry, and another instance runs them.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    bank: {run: "flaky.py:Flaky", hosts: [one, two], functions: [often]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [bank.often], messages: {count: 300, payload: numbers}, rate: 30/s, deadline: 60s}
script:
  - {id: die, when: {event: handling, server: bank, nth: 150}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 6s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
