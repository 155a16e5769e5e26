# What this proves: clients share a server fairly when they offer ten times its capacity. One client runs six jobs, and
# twenty others run one each. They take turns sending only what the server has room for. Otherwise most messages would
# be rejected repeatedly, and the server would sit idle while clients back off.
palm: scenario/1
name: pressure-many-jobs
about: Many jobs offer ten times a server's capacity. The server is never idle, and no job starves.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, desk: {zone: a}, one: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one], service: 1ms, options: {max_in_flight: 128}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: a, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: b, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: c, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: d, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: e, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: f, client: edge, route: [count.words], messages: {count: 250, payload: words}, window: 64}
  - {id: crowd, client: desk, clients: 20, route: [count.words], messages: {count: 100, payload: words}, window: 64}
  - {id: late, client: desk, start: 1s, route: [count.words], messages: {count: 50, payload: words}}
script:
  - {id: tired, at: 500ms, do: busy, who: "count[0]", by: 1ms, for: 100ms}
expect:
  finally:
    - {check: exactly-once, job: a}
    - {check: exactly-once, job: crowd}
    - {check: exactly-once, job: late}
    - {check: custom, run: "checks.py:fewer_rejections_than_messages"}
    - {check: no-orphans}
  sometimes:
    - {seen: busy, server: count}
