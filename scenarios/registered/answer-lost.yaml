# What this proves: when a reply is lost after the function has run, the client resends the message and the server
# answers from its dedup table. Without that table, the server would run the message again or never reply.
palm: scenario/1
name: registered-answer-lost
about: Replies are lost on their way back. They are repeated, and no message runs twice.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 20ms, p99: 80ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 250, payload: words}, rate: 30/s, deadline: 60s}
script:
  - {id: gone, when: {event: answered, server: count, nth: 30}, do: lose, link: "* -> edge", chance: 40%, for: 2s}
  - {id: again, at: 6s, do: lose, link: "zone:b -> edge", chance: 60%, for: 1s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: at-most-once, job: main}
  sometimes:
    - {seen: redelivered}
    - {seen: remembered, server: count}
