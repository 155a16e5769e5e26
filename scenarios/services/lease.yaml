# What this proves: a lease in Redis does not stop a holder that is cut off from Redis, and a fencing token does.
# Set FENCING to "off" to see the stale holder overwrite its successor.
palm: scenario/1
name: lease
about: The holder of a lease loses Redis, but not the storage. The storage rejects its late write.
clock: {limit: 60s, settle: 20s}
runs: {seeds: {pinned: [1]}}
world:
  hosts: {edge: {}, one: {}, two: {}}
  services:
    cache: {url: "redis://cache:6379"}
    storage: {url: "http://storage", run: "storage.py:app"}
  env:
    REDIS_URL: "redis://cache:6379"
    STORAGE_URL: "http://storage"
    FENCING: "on"
  servers:
    primary: {run: "exporter.py:Exporter", host: one}
    standby: {run: "exporter.py:Exporter", host: two}
load:
  - {id: first, client: edge, route: [primary.export], messages: {count: 1, payload: numbers}}
  - {id: second, client: edge, route: [standby.take_over], messages: {count: 1, payload: numbers}}
script:
  - {id: lose-redis, when: {event: mark, name: acquired}, do: cut, link: one <-> cache, for: 15s}
expect:
  finally:
    - {check: custom, run: "storage.py:no_stale_write_was_stored"}
    - {check: custom, run: "storage.py:stale_holder_tried_to_write"}
