# What this proves: a scatter-gather keeps its rate while the registry is down for three lease periods. The leader keeps
# its partly gathered messages even when its lease may have expired. If it stepped down by its own clock alone, queries
# would wait for the registry.
palm: scenario/1
name: scatter-no-registry
about: The registry is down for 15 s, and later has no quorum for 15 s. A scatter-gather keeps working.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 30s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    words: {run: "../../examples/scatter/words.py:Words", hosts: [one, two, three], instances: 4, functions: [count], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.count], messages: {count: 400, file: ../../examples/text/harbour.txt}, rate: 10/s, deadline: 10s}
script:
  - {id: dark, at: 4s, do: registry.down, for: 15s}
  - {id: again, after: {step: dark, plus: 16s}, do: registry.lose-quorum, for: 15s}
expect:
  always:
    - {check: one-holder, server: words, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 9/s, during: dark}
    - {check: goodput, job: main, least: 9/s, during: again}
  never:
    - {seen: deposed, server: words}
    - {seen: deregistered, server: words}
