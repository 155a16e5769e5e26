# What this proves: when an instance returns after being silent for longer than its lease, its hundreds of concurrent
# messages are no longer suspected of crashing it, and all resume together. As suspects, only a few would be sent at a
# time.
palm: scenario/1
name: registered-back-with-many
about: The only instance is cut off past its lease with hundreds of messages, and then resumes all of them.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}}
  servers:
    patient: {run: "patient.py:Patient", hosts: [one], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [patient.ask_long], messages: {count: 600, payload: words}, window: 600}
script:
  - {id: stop, when: {event: handling, server: patient, nth: 20}, do: cut, link: "one <-> *", for: 8s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 25s}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: patient, during: stop}
