"""Making text safe to print in a terminal."""

from __future__ import annotations

from palm.core.text.printable import one_line, printable, printable_lines

NASTY = "full\r\nretry \x1b[2J\x1b]0;title\x07\x9b2J\u202eabc\udcff\x7f"


def test_terminal_control_characters_are_escaped() -> None:
    """This covers escape sequences, C1 controls, direction overrides and lone surrogates."""
    assert printable(NASTY) == r"full\r\nretry \x1b[2J\x1b]0;title\x07\x9b2J\u202eabc\udcff\x7f"


def test_letters_of_any_script_are_kept() -> None:
    """Joined emoji are kept too."""
    text = "Grüße, 扼诚 שלום 👩\u200d🔬"
    assert printable(text) == text


def test_error_is_one_line_and_a_traceback_keeps_its_lines() -> None:
    """Neither can move the cursor."""
    assert one_line("a\r\nb\n\x1bc") == r"a b \x1bc"
    assert printable_lines("a\r\n\tb\rc\x1b") == "a\n\tb\\rc\\x1b"
