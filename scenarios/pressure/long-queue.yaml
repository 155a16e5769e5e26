# Messages that wait for a long time at a stage, a leader or a worker are not sent again, because nothing is lost. The
# client asks the instances which messages they have. It asks after 4 s, and no message may be moving between stages
# just then, so neither service time divides 4 s.
palm: scenario/1
name: pressure-long-queue
about: Messages wait for a slow server and for a parallel one for longer than the resend timeout.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one], service: 100us}
    count: {run: "../../examples/text/count.py:Count", hosts: [two], service: 2400ms}
    primes: {run: "../../examples/parallel/primes.py:Primes", host: one, workers: 3, functions: [below], service: 2500ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 4, payload: words}}
  - {id: parallel, client: edge, route: [primes.below], messages: {count: 5, file: ../../examples/parallel/limits.txt}}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: parallel}
    - {check: no-orphans}
  never:
    - {seen: redelivered, job: main}
    - {seen: redelivered, job: parallel}
