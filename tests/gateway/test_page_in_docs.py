"""The commands in docs/gateway.md print what the page says they print."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster
from tests.support.tools import require

PAGE = Path(__file__).parents[2] / "docs/gateway.md"
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)


def test_curl_commands_print_the_documented_output(tmp_path: Path) -> None:
    """They run against the page's own server. The expected output is the comment on the line, or the comments below
    it.
    """
    require("curl")
    blocks = _BLOCK.findall(PAGE.read_text())
    server = tmp_path / "server.py"
    server.write_text(next(text for kind, text in blocks if kind == "python"))
    commands: list[tuple[str, list[str]]] = []
    for line in "".join(text for kind, text in blocks if kind == "sh").splitlines():
        if line.startswith("# "):
            commands[-1][1].append(line[2:])
        elif "curl " in line:
            command, _, result = line.partition("  # ")
            commands.append((command, [result] if result else []))
    commands = [(command, [line.strip().removeprefix("# ") for line in lines]) for command, lines in commands]
    assert len(commands) >= 5 and all(lines for _, lines in commands)
    with cluster() as made:
        journal = "--journal", str(tmp_path / "journal.db")
        made.serve(*journal, script=str(server))
        url = gateway(made, *journal).url
        for command, lines in commands:
            local_command = command.replace("http://127.0.0.1:8080", url).replace("curl ", "curl -sS ")
            ended = subprocess.run(["bash", "-c", local_command], capture_output=True, text=True, timeout=60)
            assert (ended.stdout.splitlines(), ended.stderr) == (lines, ""), command
