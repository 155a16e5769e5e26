"""Text for terminals."""

from __future__ import annotations

from palm.core.text.printable import one_line, printable, several_lines

NASTY = "full\r\nretry \x1b[2J\x1b]0;title\x07\x9b2J\u202eabc\udcff\x7f"


def test_what_a_terminal_obeys_is_written_out() -> None:
    """Escapes, the second set of control characters, turned text, and halves of characters."""
    assert printable(NASTY) == r"full\r\nretry \x1b[2J\x1b]0;title\x07\x9b2J\u202eabc\udcff\x7f"


def test_people_s_own_letters_stay() -> None:
    """Of any script, joined emoji included."""
    text = "Grüße, 扼诚 שלום 👩\u200d🔬"
    assert printable(text) == text


def test_an_error_is_one_line_and_a_traceback_keeps_its_lines() -> None:
    """Neither moves the cursor."""
    assert one_line("a\r\nb\n\x1bc") == r"a b \x1bc"
    assert several_lines("a\r\n\tb\rc\x1b") == "a\n\tb\\rc\\x1b"
