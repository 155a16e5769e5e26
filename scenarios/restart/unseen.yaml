# An instance drains while it is cut off from the registry, and its server is on the route twice. Its senders learn of the
# drain only from the instance itself. They must send elsewhere at once, and no at-most-once message may run twice.
palm: scenario/1
name: unseen
about: An instance drains while it is cut off from the registry, on a route that visits its server twice.
runs: {worlds: [sim], seeds: {pinned: [6, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    twice: {run: "../../examples/text/clean.py:Clean", hosts: [one, two], service: {lognormal: {p50: 2ms, p99: 10ms}}}
    between: {run: "../../examples/text/clean.py:Clean", hosts: [three], instances: 2, service: {lognormal: {p50: 4ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: 50us}
  - {between: "edge <-> one", delay: 30ms}   # so that messages are on their way when the drain starts
  - {between: "three <-> one", delay: 30ms}
load:
  - {id: main, client: edge, route: [twice.line, between.line, twice.line], messages: {count: 400, payload: words}, rate: 100/s}
  - {id: once, client: edge, route: [twice.line, between.line, twice.line], messages: {count: 400, payload: words}, rate: 100/s, at_most_once: true}
script:
  - {id: unseen, at: 1s, link: "one <-> registry", do: cut, for: 3s}
  - {id: drained, after: {step: unseen, plus: 10ms}, do: drain, who: "twice[0]"}
  - {id: back, after: {step: drained, plus: 5s}, do: restart, who: "twice[0]"}
expect:
  eventually:
    - {check: drained, job: once, within: 20s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: once}
    - {check: conserved, job: once}
    - {check: latency, job: main, p99: 1s}
    - {check: drained, job: main}
    - {check: drained, job: once}
    - {check: no-orphans}
  sometimes:
    - {seen: stopped, server: twice}
