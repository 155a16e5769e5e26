# A cluster on one machine. The registry is in memory, compacts its own history and has a quota of 256 MiB. If it
# restarts, servers and clients register again.
#   openssl rand -hex 32 > deploy/token
#   docker compose -f deploy/compose.yaml up --build --detach
#   curl -H "Authorization: Bearer $(cat deploy/token)" http://127.0.0.1:8080/call/shout.loud -d 'hello'
services:
  registry:
    image: ${PALM_IMAGE:-palm}
    build: ..
    command: registry --host 0.0.0.0
    read_only: true
    restart: unless-stopped

  server:
    image: ${PALM_IMAGE:-palm}
    command: run shout.py --json-logs
    environment:
      PALM_ETCD: registry:2379
    volumes:
      - ../examples/single:/app:ro
    read_only: true
    tmpfs:
      - /tmp:mode=1777 # the socket for `palm health`
      - /var/lib/palm:uid=1000 # dead letters of calls that the server itself makes
    healthcheck:
      test: palm health
      start_period: 10m # failures do not count while __init__ runs
    stop_grace_period: 45s # longer than --drain (30 s)
    restart: unless-stopped
    depends_on: [registry]

  gateway:
    image: ${PALM_IMAGE:-palm}
    # To refuse an overload early, add --timeout SECONDS with a value below your callers' own timeouts.
    command: gateway --host 0.0.0.0 --behind-proxy --token-file /run/secrets/token --content-types --json-logs
    environment:
      PALM_ETCD: registry:2379
    secrets: [token]
    ports:
      - 127.0.0.1:${PALM_PORT:-8080}:8080
    volumes:
      - letters:/var/lib/palm # dead letters
      - /tmp # large uploads
    read_only: true
    healthcheck:
      test: python -c "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/readyz')"
    stop_grace_period: 45s
    restart: unless-stopped
    depends_on: [registry]

secrets:
  token:
    file: ./token

volumes:
  letters:
