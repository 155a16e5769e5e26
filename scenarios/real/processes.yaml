# What this proves, in the simulator and on real processes: no message is lost or delivered twice when instances are slowed down, clocks drift
# and jump, user code hangs and crashes at marks, and a server is upgraded and scaled. If a crashed instance's messages
# were not resent, they would wait until their deadlines.
palm: scenario/1
name: real-processes
about: Slow instances, drifting and jumping clocks, faults at marks, an upgrade and scaling. No message is lost.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 3s, renew: 900ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    shelf: {run: "shelf.py:Shelf", hosts: [one, two], functions: [look], service: {lognormal: {p50: 1ms, p99: 5ms}}}
    greet: {run: "examples/upgrade/greet.py:Old", hosts: [one, two], functions: [hello], service: {lognormal: {p50: 5ms, p99: 15ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: hellos, client: edge, route: [greet.hello], messages: {count: 160, payload: words}, rate: 20/s, deadline: 40s}
  - {id: looks, client: edge, route: [shelf.look], messages: {count: 160, payload: words}, rate: 20/s, deadline: 40s}
script:
  - {id: fast, at: 500ms, do: drift, who: "greet[0]", ppm: 50000, for: 5s}
  - {id: slow, at: 500ms, do: drift, who: "greet[1]", ppm: -50000, for: 5s}
  - {id: forward, at: 1s, do: jump-clock, who: greet, by: 1h}
  - {id: back, at: 2s, do: jump-clock, who: "greet[0]", by: -2h}
  - {id: loaded, at: 1s, do: busy, who: greet, by: {fixed: 30ms}, for: 2s}
  - {id: waits, at: 1s, do: point, name: looks, effect: wait, by: 400ms, times: 2, for: 3s}
  - {id: dies, at: 2s, do: point, name: looks, effect: crash, for: 2s}
  - {id: risen, after: {step: dies, plus: 2s}, do: restart, who: shelf}
  - {id: new, at: 4s, do: upgrade, who: "greet[0]", to: "examples/upgrade/greet.py:New"}
  - {id: more, at: 5s, do: scale, server: greet, to: 3}
  - {id: less, at: 6s, do: scale, server: greet, to: 2}
expect:
  eventually:
    - {check: registered, servers: [shelf, greet], within: 15s, after: less}
  finally:
    - {check: exactly-once, job: hellos}
    - {check: exactly-once, job: looks}
    - {check: drained, job: hellos}
    - {check: drained, job: looks}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered, job: looks}
    - {seen: stopped, server: greet}
