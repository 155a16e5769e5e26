"""How a server in another language is named on the command line."""

from __future__ import annotations

import pytest

from palm.core.text.commands import command_in, starter_of
from palm.errors import BadRequest


def test_a_file_has_the_starter_of_its_ending_and_a_command_its_own_words() -> None:
    """What is neither is Python's."""
    names = ("shop.jar", "shop.mjs", "shop.py", "exec: ./shop.jar")
    assert [starter_of(name) for name in names] == [("java", "-jar"), ("node",), (), ()]
    assert command_in("exec: node 'my shop.js'") == ("node", "my shop.js") and command_in("shop.js") == ()
    for text, why in (("exec: ", "names no program"), ("exec: 'node", "cannot parse")):
        with pytest.raises(BadRequest, match=why):
            command_in(text)
