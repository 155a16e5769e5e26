# What this proves, in the simulator and on real processes: no message is lost or delivered twice when connections are reset, watches lag and
# break, replies to registry writes are lost, and the registry is full. On real processes, a TCP proxy in front of each
# peer and etcd member injects the faults. Without retries, the checks fail.
palm: scenario/1
name: real-connections
about: Connections are reset, watches lag and break, write replies are lost and the registry fills up. No message is lost.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 2s, renew: 600ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one], service: {lognormal: {p50: 500us, p99: 3ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], instances: 2, service: {lognormal: {p50: 3ms, p99: 15ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 45ms, p99: 120ms}}}
  - {between: "* <-> registry", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 300, file: examples/text/harbour.txt}, rate: 30/s, deadline: 40s}
stores:
  - {id: notes, server: clean, clients: [edge], operations: 40, keys: 3, pause: 100ms, timeout: 25s}
script:
  - {id: doubt, at: 10ms, do: registry.unsure, writes: 2}
  - {id: once, when: {event: handling, server: count, nth: 40}, do: reset, link: "* <-> *"}
  - {id: again, after: {step: once, plus: 1s}, do: reset, link: "* <-> *"}
  - {id: late, at: 3s, do: registry.lag-watch, by: 900ms, for: 6s}
  - {id: full, at: 4s, do: disk-full, who: registry, for: 5s}
  - {id: die, at: 2500ms, do: crash, who: "count[1]", memory: lost}
  - {id: back, at: 4500ms, do: restart, who: "step:die"}
  - {id: deaf, at: 7s, do: registry.drop-watch}
expect:
  always:
    - {check: one-holder, server: clean}
  eventually:
    - {check: registered, servers: [clean, count], within: 15s, after: full}
  finally:
    - {check: linearizable, store: notes, model: register}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
