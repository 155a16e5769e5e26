"""Starts a real nginx in front of a gateway, with its default settings or with the shipped configuration."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.cluster import Running
from tests.support.tools import require

SHIPPED = Path(__file__).parents[2] / "deploy/nginx/palm.conf"


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def plain_server(port: int, gateway_url: str, directives: str = "") -> str:
    """Return a `server` block with nginx's defaults, except for its 1 MB body limit."""
    location = f"location / {{ proxy_pass {gateway_url}; {directives} }}"
    return f"server {{ listen 127.0.0.1:{port}; client_max_body_size 0; {location} }}"


def shipped_server(port: int, gateway_urls: list[str], cert: str, key: str, log: Path) -> str:
    """Return the shipped configuration with only the addresses and paths changed."""
    text = SHIPPED.read_text()
    for placeholder, value in {
        "server 127.0.0.1:8080;": "".join(f"server {urlsplit(url).netloc};" for url in gateway_urls),
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/nginx/palm/cert.pem": cert,
        "/etc/nginx/palm/key.pem": key,
        "/var/log/nginx/palm.log": str(log),
    }.items():
        assert text.count(placeholder) == 1, placeholder
        text = text.replace(placeholder, value)
    return text


@contextmanager
def nginx(folder: Path, *servers: str) -> Iterator[Running]:
    """Run nginx as a single process with these blocks in its `http` section."""
    program = require("nginx")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temp_paths = "".join(f"{kind}_temp_path {folder / kind};" for kind in kinds)
    blocks = "\n".join(servers)
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder}/pid; error_log stderr notice; events {{}}\n"
        f"http {{ access_log off; {temp_paths}\n{blocks}\n}}\n"
    )
    command = [program, "-e", "stderr", "-p", str(folder), "-c", str(folder / "nginx.conf")]
    running = Running(lambda log: subprocess.Popen(command, stdout=log, stderr=log), folder / "error.log")
    try:
        running.wait_for("nginx/")  # logged after the ports are bound
        yield running
    finally:
        running.kill()
