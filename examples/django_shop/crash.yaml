palm: scenario/1
name: django-crash
about: Every order gets its receipt although a worker dies while it runs a task.
clock: {limit: 120s, settle: 60s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  services:
    db: {url: "postgresql://db/shop", setup: "scenario.py:migrate"}
    mail: {url: "smtp://mail.example:25"}
  env:
    DJANGO_SETTINGS_MODULE: shop.scenario_settings
    DATABASE_URL: "postgresql://db/shop"
    PALM_JOURNAL: "postgresql://db/shop"
    SMTP_HOST: "{mail.host}"
    SMTP_PORT: "{mail.port}"
  servers:
    web: {run: "scenario.py:Web", host: edge}
    django: {run: "scenario.py:Worker", hosts: [one, two], functions: [run], service: 200ms}
load:
  - {id: main, client: edge, route: [web.order], messages: {count: 5, payload: numbers}}
script:
  - {id: die, when: {event: handling, server: django}, do: crash, who: that}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: no-orphans}
    - {check: custom, run: "scenario.py:each_order_has_a_receipt"}
