# What this proves: an instance survives being suspended past its lease, as when a laptop is closed or a virtual machine
# migrates. It resumes with old messages, an expired lease and dead connections. Other instances have answered those
# messages, so its late replies are ignored, and it registers again. An instance that trusted its old state would never
# receive another message.
palm: scenario/1
name: registered-suspended
about: An instance is suspended past its lease and resumes. It registers again, and no message is lost or duplicated.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 280, payload: words}, rate: 20/s, deadline: 60s}
script:
  - {id: lid, when: {event: handling, server: count, nth: 40}, do: crash, who: that, memory: kept}
  - {id: open, after: {step: lid, plus: 9s}, do: restart, who: "step:lid"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 5s, after: open}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: count, during: lid}
    - {seen: redelivered, during: lid}
    - {seen: resumed, server: count}
