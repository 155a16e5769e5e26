# What this proves: messages queued behind a long one move to an idle instance that starts later, even if they are
# at-most-once. If they stayed in the queue, each would take as long as the long message.
palm: scenario/1
name: registered-behind-a-long-one
about: One of two instances crashes while the other is busy. After its restart, it takes over the queued messages.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    uneven: {run: "uneven.py:Uneven", hosts: [one, two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: long, client: edge, route: [uneven.long], messages: {count: 1, payload: words}}
  - {id: main, client: edge, route: [uneven.short], messages: {count: 150, payload: words}, rate: 30/s}
  - {id: once, client: edge, route: [uneven.short], messages: {count: 100, payload: words}, start: 2500ms, at_most_once: true}
script:
  - {id: die, when: {event: handling, server: uneven, nth: 60}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 1s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: once}
    - {check: at-most-once, job: once}
    - {check: latency, job: main, p99: 10s}
    - {check: latency, job: once, p99: 10s}
    - {check: no-orphans}
