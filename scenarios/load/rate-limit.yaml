# A rate limit holds for the whole server. Each instance takes an equal share, and the shares change when an instance
# stops.
palm: scenario/1
name: load-rate-limit
about: Three instances, and then two, together call a function 50 times per second.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one, two, three], service: 1ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.limited], messages: {count: 200, payload: numbers}, start: 500ms}
script:
  - {id: fewer, at: 2s, do: drain, who: "work[0]"}
expect:
  finally:
    - {check: custom, run: "checks.py:at_most_50_calls_per_second"}
    - {check: goodput, job: main, least: 47/s}
    - {check: exactly-once, job: main}
    - {check: no-orphans}
