# What this proves: a caller receives a generator's results while it is still running. If the instance crashes partway,
# another one starts the message again, and the caller still receives each result once and in order.
palm: scenario/1
name: stream
about: Instances crash in the middle of streams whose callers have received half of the results.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 40s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    listener: {run: "story.py:Listener", hosts: [one], functions: [hear]}
    story: {run: "story.py:Story", hosts: [two, three], functions: [tell]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [listener.hear], messages: {count: 8, payload: numbers}}
script:
  - {id: die, when: {event: mark, name: half, server: story, nth: 3}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 3s}, do: restart, who: "step:die"}
  - {id: die-again, when: {event: mark, name: half, server: story, nth: 7}, do: crash, who: that}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
