"""How the command line names a server written in another language."""

from __future__ import annotations

import pytest

from palm.core.text.commands import launcher_for, parse_exec_command
from palm.errors import BadRequest


def test_file_is_started_by_its_extension_and_a_command_is_split_into_words() -> None:
    """Anything else is a Python server."""
    names = ("shop.jar", "shop.mjs", "shop.py", "exec: ./shop.jar")
    assert [launcher_for(name) for name in names] == [("java", "-jar"), ("node",), (), ()]
    assert (
        parse_exec_command("exec: node 'my shop.js'") == ("node", "my shop.js") and parse_exec_command("shop.js") == ()
    )
    for text, why in (("exec: ", "names no program"), ("exec: 'node", "cannot parse")):
        with pytest.raises(BadRequest, match=why):
            parse_exec_command(text)
