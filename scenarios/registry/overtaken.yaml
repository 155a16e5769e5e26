# What this proves: a watch misses no event when a progress reply overtakes delayed events, as in etcd before 3.4.25 and
# 3.5.8, and the connection then breaks. The watch resumes from the last event that it received. If it resumed from the
# progress reply's revision, it would skip the delayed events.
palm: scenario/1
name: registry-overtaken
about: A watch's progress reply overtakes delayed events, and then the watch breaks.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}, watch: {progress: 2s, overtakes: true}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 180, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: late, at: 2s, do: registry.lag-watch, by: 30s, for: 7s}
  - {id: die, at: 2500ms, do: crash, who: "count[0]"}
  - {id: back, at: 3s, do: restart, who: "step:die"}
  - {id: broken, at: 8500ms, do: registry.drop-watch}
expect:
  eventually:
    - {check: converged, within: 3s, after: late}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
