"""`palm restart`: a rolling restart of a server's instances, on every machine.

### palm restart

Each new worker gets the command line and environment of the original `palm run`, and both workers use the `--db`
directory. A `palm run` without `--workers` starts its replacement as a child process, drains, and becomes the child's
supervisor. Its process id does not change. A port is fixed if it is given with `--port` or in `--advertise`. To change
a server's name or kind, start the new server and stop the old one.

**Functions that a stop can still repeat.** A reduction computes the partial results of a stopped instance again. A
scattered message starts again if all of its old workers stop after their leader has run `on_stop`. A process of release
0.7.0 or earlier on the route can repeat a function, or fail an at-most-once message.

If a parallel server's leader stops, a message starts again after five seconds if it is scattered, or is running on an
instance that is stopping. Its first run continues, and can make parts miss their `part_deadline`. Waiting longer for
that run could use up the caller's timeout. The leader does wait for an at-most-once message, and if a call's timeout or
a job's `deadline` ends within `--drain`. For example, `--drain 70` prevents these repeats for calls with the default
timeout. Otherwise, allow for two runs in the timeout, the second with one worker fewer. If a worker stops after its
leader has resigned, a message that outlasts `--drain` starts again only after the drain.

**Symlinks.** A server also follows a symlink if it was started from a shell after `cd /srv/shop/current`. That does not
work with systemd, because `WorkingDirectory=` resolves the link only once. If you start
`/srv/shop/current/.venv/bin/palm`, new workers also use the new release's virtual environment.

**Code in a Kubernetes ConfigMap.** After an update, run `kubectl rollout restart`, or wait for the kubelet to update
the files and run `palm restart`. Kubernetes deletes the old files, so until the restart, an instance gets the new code
when it first imports a module or starts a child process.

**Draining the last instance.** If the replacement of a server's last supervised instance fails to start, the instance
drains anyway, unless it holds the only copy of a store that is in memory and not empty. SIGTERM stops it even then.

**Recycling.** `--max-memory` is checked once a second. It takes the units `K`, `M`, `G` and `T`, as powers of 1,024; a
plain number means MiB. A worker that is above it from the start is replaced once a minute. Workers are replaced in the
order in which they reached a limit. If a replacement fails to start, PALM tries again after 5 seconds, and doubles the
delay up to 5 minutes.

`--drain` applies to a recycled worker only once it gets SIGTERM or one of its functions hangs. The next replacement
waits at most 5 seconds for it to exit, and a worker is not recycled while four of its predecessors are still running.

**Reloading.** `--reload` reacts to `.py`, `.js`, `.mjs`, `.cjs` and `.jar` files, and to a new target of a symlink in
the server's path. It watches the current directory, or the server's directory if the file is elsewhere, and ignores
hidden directories, `site-packages` and `node_modules`.

**Workers that die.** If workers keep dying within 10 seconds of their start, the delay before the next one doubles, up
to 30 seconds.
"""

from __future__ import annotations

import argparse
import json
from typing import Any

from palm.cli.cluster import add_client_options, open_client
from palm.cli.options import name, seconds
from palm.cli.output import print_notice
from palm.cli.parser import CommandParser
from palm.runtime.client.restarting import Restart, restart


def add_arguments(parser: CommandParser) -> None:
    parser.description = (
        f"{parser.description}. Each instance drains only after its replacement is ready. "
        "If the new code fails to start, the restart stops and the remaining instances keep serving."
    )
    parser.add_argument("server", type=name, help="name of the server")
    parser.add_argument("--instance", default="", metavar="ID", help="restart only the instance with this id or prefix")
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=300.0,
        metavar="S",
        help="seconds that each new worker may take to start (default: %(default)g)",
    )
    add_client_options(parser)


def run(args: argparse.Namespace) -> int:
    """Restart a server's instances one at a time. Returns exit code 0 if all were replaced, and 1 otherwise."""
    timeout_ns = round(args.timeout * 1e9)
    with open_client(args) as client:
        restarts = client.operate(lambda engine: restart(engine, args.server, args.instance, timeout_ns, _report))
    if args.json:
        print(json.dumps([_entry(result) for result in restarts]))
    return 1 if restarts[-1].error else 0


def _report(result: Restart) -> None:
    outcome = (
        f"replaced by {result.new.peer}"
        if result.new is not None
        else f"not replaced, so the restart stops: {result.error}"
    )
    print_notice("restart", f"{result.old.server} {result.old.peer} on {result.old.host}: {outcome}")


def _entry(result: Restart) -> dict[str, Any]:
    return {
        "server": result.old.server,
        "instance": result.old.peer,
        "host": result.old.host,
        "replacement": None if result.new is None else result.new.peer,
        "error": result.error,
    }
