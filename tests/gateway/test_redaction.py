"""The read token does not see the values that error texts quote."""

import pytest

from palm.gateway.redaction import redact


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("key b'ann@x': function 'add' of server 'sum' failed", "key …: function 'add' of server 'sum' failed"),
        ("\"it's\" in column 'pin' is not a valid int", "… in column 'pin' is not a valid int"),
        ("the job's result 'cut sho", "the job's result …"),
        ("code: Field required [input_value={'pin': 1234}, input_type=dict]", "code: Field required [input_value=…"),
        ("DETAIL: Key (email)=(ann@x) already exists.", "DETAIL: Key (email)=(…"),
        ("the result {'pin': 1234} is not a row", "the result …"),
        ("File \"shop.py\", line 3\nKeyError: 'ann'", 'File "shop.py", line 3\nKeyError: …'),
    ],
)
def test_values_are_hidden_and_names_are_kept(text: str, expected: str) -> None:
    assert redact([{"id": "'a'", "error": {"detail": text}}]) == [{"id": "'a'", "error": {"detail": expected}}]
