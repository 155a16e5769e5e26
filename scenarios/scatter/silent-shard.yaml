# What this proves: a shard that never replies delays its queries only by the part deadline of half a second. `gather`
# then answers without it, well before the query's own deadline, and the waiting workers are freed. A frozen worker
# likewise delays only its own parts. Without a part deadline, every tenth query would expire.
palm: scenario/1
name: scatter-silent-shard
about: One shard never answers every tenth query, and a worker is frozen. Queries complete without them.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    search: {run: "examples/scatter/search.py:Stuck", hosts: [one, two, three], instances: 4, functions: [find], service: {lognormal: {p50: 2ms, p99: 9ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [search.find], messages: {count: 170, file: examples/scatter/queries.txt}, rate: 20/s, deadline: 5s}
script:
  - {id: stop, when: {event: handling, server: search, nth: 300}, do: freeze, who: that, for: 3s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: main, p99: 800ms, outside: [stop]}
