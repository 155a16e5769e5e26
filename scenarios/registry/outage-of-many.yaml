# What this proves: when two hundred instances lose their leases together after a registry outage, each registers again
# exactly once within 10 s, and jobs are not affected. Instances that kept renewing expired leases would never rejoin.
palm: scenario/1
name: registry-outage-of-many
about: Two hundred instances register again at the same time.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    many: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], instances: 200, functions: [words]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [many.words], messages: {count: 300, payload: words}, rate: 30/s, deadline: 60s}
script:
  - {id: dark, at: 2s, do: registry.down, for: 3s}
  - {id: gone, after: {step: dark, plus: 3100ms}, do: registry.expire, who: many}
expect:
  eventually:
    - {check: registered, servers: [many], within: 10s, after: gone}
    - {check: converged, within: 12s, after: gone}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: custom, run: "checks.py:each_registered_again_once"}
