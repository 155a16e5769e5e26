# What this proves, in the simulator and on real processes: no message is lost or delivered twice when frames from the first stage to one host
# of the second are silently dropped, another host is cut off from the registry past its lease, and some frames are
# duplicated. Without retries, the checks fail.
palm: scenario/1
name: real-one-way
about: A two-stage job loses nothing while one link is cut in one direction and a host is cut off from the registry.
runs: {worlds: [sim, real], seeds: {pinned: [7, 41], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 2s, renew: 600ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one], service: {lognormal: {p50: 500us, p99: 3ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], instances: 2, service: {lognormal: {p50: 3ms, p99: 15ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
  - {between: "zone:a <-> zone:b", delay: {lognormal: {p50: 2ms, p99: 15ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 200, file: examples/text/harbour.txt}, rate: 25/s, deadline: 40s}
script:
  - {id: doubled, at: 500ms, do: twice, link: "edge <-> one", chance: 30%, for: 6s}
  - {id: one-way, when: {event: handling, server: count, nth: 25}, do: cut, link: "one -> two", for: 3s}
  # The first stage may avoid the silent host from the start. This step ensures that some messages are lost.
  - {id: both, after: {step: one-way, plus: 0s}, do: cut, link: "one -> three", for: 1s}
  - {id: isolate, after: {step: one-way, plus: 1s}, do: cut, link: "three <-> registry", for: 7s}
expect:
  eventually:
    - {check: registered, servers: [clean, count], within: 15s, after: isolate}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
    - {seen: lease-expired, server: count, during: isolate}
