# What this proves: a nested call from a function is as reliable as a stage of a route, although its client lives in the
# server's process and dies with it. The faults are:
# - The calling process crashes during a call, at a mark in its code.
# - The called servers are cut off for a while, and one of them crashes.
# Every message is delivered exactly once, and the called servers discard the crashed caller's state.
palm: scenario/1
name: nested
about: No message is lost when either the caller or the target of a nested call crashes.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 180s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    desk: {run: "../../examples/async/desk.py:Desk", hosts: [one, two], functions: [price, price_all]}
    stock: {run: "../../examples/async/stock.py:Stock", hosts: [two, three], service: {lognormal: {p50: 30ms, p99: 50ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [desk.price], messages: {count: 120, payload: words}, rate: 8/s, deadline: 60s}
script:
  - {id: die, when: {event: mark, name: asks, server: desk, nth: 40}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 6s}, do: restart, who: "step:die"}
  - {id: away, at: 2s, do: cut, link: "one <-> three", for: 2500ms}
  - {id: fall, when: {event: mark, name: counts, server: stock, nth: 90}, do: crash, who: that, memory: lost}
  - {id: rise, after: {step: fall, plus: 6s}, do: restart, who: "step:fall"}
  # Servers forget a silent caller within a minute, so this step keeps the run going until then.
  - {id: compact, at: 80s, do: registry.compact}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
