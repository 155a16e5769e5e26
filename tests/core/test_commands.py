"""How the command line names a server written in another language."""

from __future__ import annotations

import pytest

from palm.core.text.commands import command_in, starter_of
from palm.errors import BadRequest


def test_file_is_started_by_its_extension_and_a_command_is_split_into_words() -> None:
    """Anything else is a Python server."""
    names = ("shop.jar", "shop.mjs", "shop.py", "exec: ./shop.jar")
    assert [starter_of(name) for name in names] == [("java", "-jar"), ("node",), (), ()]
    assert command_in("exec: node 'my shop.js'") == ("node", "my shop.js") and command_in("shop.js") == ()
    for text, why in (("exec: ", "names no program"), ("exec: 'node", "cannot parse")):
        with pytest.raises(BadRequest, match=why):
            command_in(text)
