# What this proves: an instance can crash and restart behind a partition while its peers still hold connections to the
# old process. Messages sent on those connections are resent, and the new process is recognized by its new id. Without
# resending, they would be lost.
palm: scenario/1
name: network-old-pipe
about: An instance restarts behind a partition while its peers still hold connections to the old process.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 30ms, p99: 80ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 600, payload: words}, rate: 80/s, deadline: 60s}
script:
  - {id: quiet, at: 3s, do: cut, link: "edge <-> two", for: 1s}
  - {id: die, at: 3200ms, do: crash, who: "count[1]"}
  - {id: back, at: 3400ms, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 3s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
