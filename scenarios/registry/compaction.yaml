# What this proves: a client that is cut off from the registry while instances start and stop catches up within seconds,
# even if the events that it missed have been compacted. It lists the keys again and applies the differences, including
# deletions. A watch that gave up would leave it with a stale view.
palm: scenario/1
name: registry-compaction
about: A watch falls behind a compaction. The client lists the keys again and sees which instances have gone.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 40ms, p99: 160ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 200, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: apart, at: 2s, do: cut, link: "edge <-> registry", for: 9s}
  - {id: die, at: 3s, do: crash, who: "count[0]"}
  - {id: back, at: 3500ms, do: restart, who: "count[0]"}
  - {id: again, at: 5s, do: restart, who: "count[1]"}
  - {id: forget, at: 10s, do: registry.compact}
expect:
  eventually:
    - {check: converged, within: 6s, after: apart}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
