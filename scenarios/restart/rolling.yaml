# What this proves: a rolling restart under load is invisible to clients. Every instance of three servers is drained and
# restarted in turn. It stops accepting messages and finishes those that it has, and late arrivals go to another
# instance. No message is lost, is delivered twice or waits for a retry. If an instance exited without finishing its
# messages, they would wait for the retry timeout. Each instance exits by itself within 2 s, before the restart would kill it.
palm: scenario/1
name: rolling
about: Every instance of two chained servers and a ButterflyServer, including leaders, is drained and restarted under load.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], functions: [line], service: {lognormal: {p50: 10ms, p99: 50ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], instances: 4, functions: [words], service: {lognormal: {p50: 60ms, p99: 400ms}}}
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: text, client: edge, route: [clean.line, count.words], messages: {count: 125, file: examples/text/harbour.txt}, rate: 5/s}
  - {id: sums, client: edge, route: [primes.below], messages: {count: 125, file: examples/parallel/limits.txt}, rate: 5/s}
script:
  - {id: clean-0, at: 3s, do: drain, who: "clean[0]"}
  - {id: clean-0-back, after: {step: clean-0, plus: 2s}, do: restart, who: "clean[0]"}
  - {id: clean-1, after: {step: clean-0-back, plus: 1s}, do: drain, who: "clean[1]"}
  - {id: clean-1-back, after: {step: clean-1, plus: 2s}, do: restart, who: "clean[1]"}
  - {id: count-0, when: {event: handling, server: count, nth: 15}, do: drain, who: that}
  - {id: count-0-back, after: {step: count-0, plus: 2s}, do: restart, who: "step:count-0"}
  - {id: count-1, when: {event: handling, server: count, nth: 35}, do: drain, who: that}
  - {id: count-1-back, after: {step: count-1, plus: 2s}, do: restart, who: "step:count-1"}
  - {id: first-leader, at: 5s, do: drain, who: leader(primes)}
  - {id: first-leader-back, after: {step: first-leader, plus: 2s}, do: restart, who: "step:first-leader"}
  - {id: second-leader, after: {step: first-leader-back, plus: 1s}, do: drain, who: leader(primes)}
  - {id: second-leader-back, after: {step: second-leader, plus: 2s}, do: restart, who: "step:second-leader"}
  - {id: third-leader, after: {step: second-leader-back, plus: 1s}, do: drain, who: leader(primes)}
  - {id: third-leader-back, after: {step: third-leader, plus: 2s}, do: restart, who: "step:third-leader"}
  - {id: worker, at: 20s, do: drain, who: "one(primes)"}
  - {id: worker-back, after: {step: worker, plus: 2s}, do: restart, who: "step:worker"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [clean, count, primes], within: 10s, after: worker-back}
  finally:
    - {check: exactly-once, job: text}
    - {check: exactly-once, job: sums}
    - {check: drained, job: text}
    - {check: drained, job: sums}
    - {check: no-orphans}
    - {check: latency, job: text, p99: 1500ms}
    - {check: latency, job: sums, p99: 300ms}
  sometimes:
    - {seen: stopped, server: primes}
    - {seen: elected, server: primes}
  never:
    - {seen: redelivered, job: text}
    - {seen: redelivered, job: sums}
    - {seen: crashed}
