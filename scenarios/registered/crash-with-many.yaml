# What this proves: what an instance had when it died goes on in seconds, though it was hundreds of messages that wait for others
# most of the time. If each of the living instances got one of them at a time, that would take half a minute.
palm: scenario/1
name: registered-crash-with-many
about: An instance dies with hundreds of slow messages that run beside each other.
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
