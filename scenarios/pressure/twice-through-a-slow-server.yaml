# What this proves: a route that visits a slow, small server twice does not deadlock under a full window. A message that
# does not fit is rejected and resent later, instead of blocking while it holds capacity that others need. If rejected
# messages were not resent, they would never end.
palm: scenario/1
name: pressure-twice-through-a-slow-server
about: A route visits a slow server with small limits twice. A full window does not deadlock it.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    slow: {run: "../../examples/text/clean.py:Clean", hosts: [one], service: {lognormal: {p50: 8ms, p99: 30ms}}, options: {max_in_flight: 8}}
    fast: {run: "../../examples/text/clean.py:Clean", hosts: [two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [slow.line, fast.line, slow.line], messages: {count: 160, payload: words}, window: 64}
script:
  - {id: tired, at: 1s, do: busy, who: slow, by: 20ms, for: 2s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: at-most-once, job: main}
  sometimes:
    - {seen: busy, server: slow}
