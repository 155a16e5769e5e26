# A client is cut off, as if it had been killed, while a server runs one of its slow messages and holds another. The server
# does not start the second one, so the next client does not wait for it. The first client gets both results when it is back.
palm: scenario/1
name: client-away
about: A client is cut off with work queued at a server. Other clients are served immediately, and it loses nothing.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {laptop: {zone: b}, edge: {zone: a}, one: {zone: a}}
  servers:
    reports: {run: "reports.py:Reports", hosts: [one], service: 1ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: away, client: laptop, route: [reports.build], messages: {count: 2, payload: words}}
  - {id: next, client: edge, start: 6500ms, route: [reports.title], messages: {count: 100, payload: words}, rate: 100/s}
script:
  - {id: gone, at: 1s, do: cut, link: "laptop <-> *", for: 14s}
expect:
  finally:
    - {check: exactly-once, job: away}
    - {check: exactly-once, job: next}
    - {check: latency, job: next, p99: 500ms}
    - {check: drained, job: away}
    - {check: drained, job: next}
    - {check: no-orphans}
  never:
    - {seen: failed, job: away}
    - {seen: failed, job: next}
