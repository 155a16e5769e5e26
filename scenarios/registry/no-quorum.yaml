# What this proves: while the registry has no quorum for three lease periods, running jobs keep their rate and no
# instance deregisters. An instance that restarts meanwhile registers when the quorum returns. If instances exited when
# they could not renew their leases, the jobs would fail.
palm: scenario/1
name: registry-no-quorum
about: The registry has no quorum for 15 s, and running jobs keep their rate.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 40ms, p99: 160ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 225, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: headless, at: 3s, do: registry.lose-quorum, for: 15s}
  - {id: die, at: 16s, do: crash, who: "count[2]"}
  - {id: back, at: 17s, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 10s, after: headless}
    - {check: converged, within: 10s, after: headless}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 9/s, during: headless}
  never:
    - {seen: deregistered, server: count, during: headless}
