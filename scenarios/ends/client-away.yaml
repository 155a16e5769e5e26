# What this proves: when a client disappears with ten seconds of work queued at a server, other clients do not wait
# behind that work. If the client was only cut off, it still gets every result when it returns. A server that kept
# working for a disconnected client would delay the next client by seconds.
palm: scenario/1
name: client-away
about: A client is cut off with work queued at a server. Other clients are served immediately, and it loses nothing.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {laptop: {zone: b}, edge: {zone: a}, one: {zone: a}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one], service: 50ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: away, client: laptop, route: [count.words], messages: {count: 240, payload: words}, window: 200}
  - {id: next, client: edge, start: 5s, route: [count.words], messages: {count: 100, payload: words}, window: 1}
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
