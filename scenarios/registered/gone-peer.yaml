# What this proves: a message sent to a crashed instance that is still in the registry is neither lost nor delayed until
# the lease expires. The transport reports it as undeliverable, and it goes to another instance immediately. Otherwise
# it would never end. The links are slow, so that some messages are sent before the crash can be detected.
palm: scenario/1
name: registered-gone-peer
about: Messages sent to an instance that has just crashed go to another one immediately.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 15ms, p99: 30ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 640, payload: words}, rate: 100/s, deadline: 60s}
script:
  - {id: die, when: {event: handling, server: count, nth: 80}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
  - {id: die-too, when: {event: handling, server: count, nth: 480}, do: crash, who: that}
  - {id: back-too, after: {step: die-too, plus: 1s}, do: restart, who: "step:die-too"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: main, p50: 100ms}
  sometimes:
    - {seen: redelivered}
