# palm simulate javascript/examples/words.yaml
palm: scenario/1
name: words-in-javascript
about: No line is lost when one of two instances dies.
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers: {words: {run: words.js, hosts: [one, two], service: 10ms}}
load:
  - {id: main, client: edge, route: [words.count], messages: {count: 60, payload: words}, rate: 100/s}
script:
  - {id: die, when: {event: handling, server: words, nth: 20}, do: crash, who: that}
expect:
  finally: [{check: exactly-once, job: main}]
  sometimes: [{seen: redelivered}]
  allow_blind: [unseen-writes]  # --explore cannot see that this server writes nothing
