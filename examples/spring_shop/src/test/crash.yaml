palm: scenario/1
name: spring-shop
about: No order is lost when one of two instances of the Spring application crashes.
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers: {orders: {run: "exec: java -XX:TieredStopAtLevel=1 shop.ShopApplication", hosts: [one, two], service: 10ms}}
load:
  - {id: main, client: edge, route: [orders.quote], ordered: true, messages: {count: 40, payload: "orders.py:orders"}, rate: 100/s}
script:
  - {id: die, when: {event: handling, server: orders, nth: 20}, do: crash, who: that}
expect:
  finally: [{check: exactly-once, job: main}]
  allow_blind: [unseen-writes]  # --explore cannot see that this server writes nothing
