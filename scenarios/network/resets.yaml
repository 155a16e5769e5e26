# What this proves: resetting busy connections, between hosts and to the registry, loses only the frames in transit. The
# connections are re-established, and each message runs and is delivered once. Without resending, unanswered messages
# would be lost.
palm: scenario/1
name: network-resets
about: Connections between hosts and to the registry are reset. They reconnect, and no message is lost.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one], instances: 1, service: {lognormal: {p50: 5ms, p99: 25ms}}}
    count: {run: "../../examples/text/count.py:Count", hosts: [two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 200, payload: words}, rate: 32/s, deadline: 60s}
script:
  - {id: here, at: 1s, do: reset, link: "* <-> *"}
  - {id: registry, at: 2500ms, do: registry.drop-watch}
  - {id: there, at: 3s, do: reset, link: "one <-> zone:b"}
  - {id: all, when: {event: answered, server: count, nth: 120}, do: reset, link: "* <-> *"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
