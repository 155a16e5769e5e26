"""The JavaScript client refuses an option of `enqueue` that it lacks. Java has no method for one."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.tools import require

SCRIPT = """
const { enqueue } = await import(process.argv[1]);
const options = { after: "ship-7", when: "failed" };
await enqueue(null, "shop.refund", "7", options).catch((error) => console.log(error.message));
"""


def test_javascript_refuses_when_instead_of_running_the_task_after_a_success() -> None:
    require("node")
    module = (Path(__file__).parents[2] / "javascript/task.js").as_uri()
    printed = subprocess.check_output(["node", "--input-type=module", "-e", SCRIPT, module], text=True, timeout=120)
    assert "enqueue has no option when" in printed
