# What this proves: the results of two branches for each message meet in the same sink instance. The faults are:
# - One branch's results are lost on their way to the sink, and later the sink's replies to the client are lost.
# - The sink instance crashes, so the branches must meet in the other one.
# Every message is zipped and delivered once, without delay when there is no fault. If each branch chose its own sink
# instance, messages would only complete by chance, after retries.
palm: scenario/1
name: zip
about: The results of two branches are zipped while replies are lost and the sink crashes.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    tee: {run: "../../examples/flow/words.py:Tee", hosts: [one], instances: 1}
    words: {run: "../../examples/flow/words.py:Words", hosts: [two, three], instances: 2, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    pairs: {run: "../../examples/flow/words.py:Pairs", hosts: [two, three], instances: 2}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [tee.copy, [[words.shout], [words.long]], pairs.both], messages: {count: 100, file: ../../examples/text/harbour.txt}, rate: 8/s, deadline: 60s}
  - {id: early, client: edge, route: [tee.copy, [[words.shout], [words.long]], pairs.both], messages: {count: 100, file: ../../examples/text/harbour.txt}, rate: 200/s, deadline: 60s}
script:
  - {id: lost, at: 2s, do: cut, link: "two <-> three", for: 3s}
  - {id: answers, at: 6s, do: cut, link: "two -> edge", for: 2s}
  - {id: die, when: {event: handling, server: pairs, job: main, nth: 50}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 8s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: early}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: early, p99: 2s, outside: [lost, answers, die, back]}
  sometimes:
    - {seen: redelivered}
    - {seen: handling, server: pairs}
