#!/usr/bin/env bash
# Start dockerd in the background (as root) unless `docker info` already works. Its PID is written to the file given as
# the first argument, so that the caller can stop it.
set -euo pipefail
pid_file=${1:?usage: start_engine.sh PID_FILE}

if docker info >/dev/null 2>&1; then
  exit 0
fi
# A killed dockerd leaves its PID file behind, which would prevent the next one from starting.
if ! ps -o stat= -C dockerd | grep -qv '^Z'; then
  rm -f /var/run/docker.pid /var/run/docker/containerd/containerd.pid
fi
log=$(mktemp --suffix=.dockerd.log)
# dockerd starts itself several times for each container. With fewer threads and garbage collections, each of those
# starts takes a quarter less CPU time.
GOMAXPROCS=1 GOGC=400 setsid dockerd >"$log" 2>&1 </dev/null &
echo $! >"$pid_file"
for _ in $(seq 120); do
  if docker info >/dev/null 2>&1; then
    exit 0
  fi
  kill -0 "$(cat "$pid_file")" 2>/dev/null || break
  sleep 0.5
done
echo "dockerd did not come up; the end of its log ($log):" >&2
tail -n 20 "$log" >&2
exit 1
