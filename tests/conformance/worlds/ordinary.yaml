palm: scenario/1
name: ordinary
about: Ordinary functions give the same results in both worlds.
clock: {limit: 200s, settle: 5s}
world:
  hosts: {edge: {}, one: {}}
  services:
    bank: {url: "https://bank.example", run: "bank.py:bank"}
    cache: {url: "redis://cache:6379"}
    mail: {url: "smtp://mail.example:25"}
    tls_mail: {url: "smtp://mail.example:465"}
  env:
    BANK_URL: "https://bank.example/charges"
    REDIS_URL: "redis://cache:6379"
    MAIL_HOST: "{mail.host}"
    MAIL_PORT: "{mail.port}"
    TLS_MAIL_HOST: "{tls_mail.host}"
    TLS_MAIL_PORT: "{tls_mail.port}"
    FOLDER: "{folder}"
  servers:
    table: {run: "ordinary.py:Table", host: one}
    async_start: {run: "ordinary.py:AsyncStart", host: one}
    caller: {run: "ordinary.py:Caller", host: one}
load:
  - {id: main, client: edge, route: [caller.run_all], messages: {count: 1, payload: numbers}}
expect:
  finally: [{check: exactly-once, job: main}, {check: custom, run: "bank.py:all_charges_are_stored"}]
