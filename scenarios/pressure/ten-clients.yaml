# What this proves: ten clients can share a server that has half the capacity they want. It rejects messages over its
# limit, the clients slow down, and each gets its share without losing a message. If rejected messages were not resent,
# they would never end.
palm: scenario/1
name: pressure-ten-clients
about: Ten clients share one overloaded server. Each makes progress, and none loses a message.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two], service: {lognormal: {p50: 4ms, p99: 15ms}}, options: {max_in_flight: 32}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, clients: 10, route: [count.words], messages: {count: 150, payload: words}, window: 32}
script:
  - {id: tired, at: 1s, do: busy, who: "count[0]", by: 15ms, for: 3s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 8/s}
  sometimes:
    - {seen: busy, server: count}
