# What this proves: a client that can reach every instance except the leader does not have to wait for the partition to
# heal. It tells the other instances, they report it in the registry, and the leader steps down in favour of a reachable
# instance. The old leader's messages are resent immediately, even if the server is not the first stage.
palm: scenario/1
name: butterfly-leader-out-of-reach
about: One of two clients is cut off from the leader for 8 s. A new leader takes over within 5 s.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: b}, two: {zone: c}, three: {zone: c}, four: {zone: c}, west: {zone: c}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [four], instances: 1, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], functions: [below], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
  # The first stage hears of the election before the client. Otherwise it could pass resent messages to the old leader,
  # whose rejections cannot reach the client, and those messages would wait for the retry timeout.
  - {between: "edge <-> registry", delay: 50ms}
load:
  - {id: direct, client: edge, route: [primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
  - {id: staged, client: edge, route: [clean.line, primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
  - {id: other, client: west, route: [primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: two-goes, at: 100ms, do: crash, who: two}
  - {id: three-goes, at: 100ms, do: crash, who: three}
  - {id: two-comes, at: 500ms, do: restart, who: two}
  - {id: three-comes, at: 500ms, do: restart, who: three}
  - {id: apart, at: 2s, do: cut, link: "zone:a <-> zone:b", for: 8s}
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: direct}
    - {check: exactly-once, job: staged}
    - {check: exactly-once, job: other}
    - {check: latency, job: direct, p99: 4500ms}
    - {check: latency, job: staged, p99: 4500ms}
    - {check: latency, job: other, p99: 1s}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes, during: apart}
