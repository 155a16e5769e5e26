# What this proves: when a leader without workers loses its lease, the client resends the messages that it held. Its
# registry record says "worker" by the time it is deleted, and workers hold no client messages, so a client that relied
# on the record alone would wait forever.
palm: scenario/1
name: butterfly-lone-leader-sleeps
about: The only instance of a ButterflyServer is frozen for one lease period while it handles a message.
runs: {worlds: [sim], seeds: {pinned: [27], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one], instances: 1, functions: [below]}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 20, file: examples/parallel/limits.txt}, rate: 25/s}
script:
  - {id: nap, when: {event: handling, server: primes, nth: 1}, do: freeze, who: leader(primes), for: 5s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
  sometimes:
    - {seen: deposed, server: primes}
