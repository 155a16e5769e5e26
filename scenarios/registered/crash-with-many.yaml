# What this proves: when an instance crashes with hundreds of I/O-bound messages, they are redelivered within seconds.
# If each surviving instance retried them one at a time, that would take half a minute.
palm: scenario/1
name: registered-crash-with-many
about: An instance crashes while running hundreds of slow messages concurrently.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    patient: {run: "patient.py:Patient", hosts: [one, two, three], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [patient.ask], messages: {count: 600, payload: words}, window: 600}
script:
  - {id: die, when: {event: handling, server: patient, nth: 300}, do: crash, who: that, memory: lost}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 10s}
    - {check: no-orphans}
