# What this proves: no message is lost when instances of a RegisteredServer crash before replying. The client resends
# their messages to other instances once the registry reports them gone. Otherwise those messages would never end.
palm: scenario/1
name: registered-worker-crash
about: Two instances crash with messages in progress, and the others answer them.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 30ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 200, payload: words}, rate: 20/s, deadline: 60s}
script:
  - {id: first, when: {event: handling, server: count, nth: 33}, do: crash, who: that}
  - {id: second, when: {event: handling, server: count, nth: 83}, do: crash, who: that}
  - {id: first-back, after: {step: first, plus: 8s}, do: restart, who: "step:first"}
  - {id: second-back, after: {step: second, plus: 7s}, do: restart, who: "step:second"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 5s, after: second-back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
    - {seen: lease-expired, server: count}
