"""An endpoint whose name resolves to a new address, like that of a restarted container.

The name is resolved through a hosts file that only this test's process sees.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.hosts.network import network
from tests.support.cluster import START_S

MOVE = """
import asyncio, socket, subprocess, sys, time
from palm.errors import RegistryError
from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from tests.support.etcd import wheel_program

hosts, data = sys.argv[1:]

def lead_to(ip):
    with open(hosts, "r+") as file:
        file.truncate()
        file.write(f"{ip} etcd-box\\n" if ip else "")

def serve(ip):
    url = f"http://{ip}:2379"
    where = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=http://127.0.0.1:2380"]
    etcd = [wheel_program("etcd"), f"--data-dir={data}", *where, "--logger=zap", "--log-level=error"]
    process = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *etcd])
    while True:
        try:
            socket.create_connection((ip, 2379)).close()
            lead_to(ip)
            return process
        except OSError:
            time.sleep(0.05)

async def hears_a_change(watch):
    async for changes in watch:
        return

async def puts(client):
    while True:
        try:
            return await client.put("/palm/key", b"")
        except RegistryError as error:
            print(error)

async def main():
    first = serve("127.0.0.1")
    watcher, client = (EtcdRegistry(EtcdSettings(endpoints=("etcd-box:2379",), timeout_s=1.25)) for _ in range(2))
    watching = asyncio.create_task(hears_a_change(watcher.watch("/palm/", await client.put("/palm/key", b""))))
    await asyncio.sleep(0)
    first.kill()
    first.wait()
    lead_to("")
    putting = asyncio.create_task(puts(client))
    await asyncio.sleep(3)
    second = await asyncio.to_thread(serve, "127.0.0.2")
    back_at = time.monotonic()
    await putting
    await watching
    print("back after", time.monotonic() - back_at)
    await client.aclose()
    await watcher.aclose()
    second.kill()

asyncio.run(main())
"""


def test_endpoint_is_found_soon_after_its_address_changes(tmp_path: Path) -> None:
    """By itself, grpc keeps the old address for 20 s or more."""
    hosts, servers, log = tmp_path / "hosts", tmp_path / "resolv.conf", tmp_path / "log"
    hosts.write_text("")
    servers.write_text("")
    bind = f'mount --bind {hosts} /etc/hosts && mount --bind {servers} /etc/resolv.conf && exec "$@"'
    with network("alone") as made, open(log, "wb") as file:
        move = (sys.executable, "-c", MOVE, str(hosts), str(tmp_path / "data"))
        command = ("unshare", "--mount", "sh", "-c", bind, "sh", *move)
        assert made["alone"].start(*command, log=file).wait(2 * START_S) == 0, log.read_text()
    assert float(log.read_text().rpartition(" ")[2]) < 10.0
