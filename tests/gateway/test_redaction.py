"""The read token does not see the values that error texts quote."""

from itertools import islice
from pathlib import Path

import httpx
import pytest

from palm.gateway.redaction import redact
from tests.gateway.conftest import gateway
from tests.support.cluster import cluster


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("key b'ann@x': function 'add' of server 'sum' failed", "key …: function 'add' of server 'sum' failed"),
        ("\"it's\" in column 'pin' is not a valid int", "… in column 'pin' is not a valid int"),
        ("the job's result 'cut sho", "the job's result …"),
        ("code: Field required [input_value={'pin': 1234}, input_type=dict]", "code: Field required [input_value=…"),
        ("DETAIL: Key (email)=(ann@x) already exists.", "DETAIL: Key (email)=(…"),
        ("the result {'pin': 1234} is not a row", "the result …"),
        ("KeyError: 'ann'", "KeyError: …"),
    ],
)
def test_values_are_hidden_and_names_are_kept(text: str, expected: str) -> None:
    assert redact([{"id": "'a'", "error": {"detail": text}}]) == [{"id": "'a'", "error": {"detail": expected}}]


def test_only_the_read_token_gets_redacted_errors(tmp_path: Path) -> None:
    script, options = tmp_path / "users.py", ["--journal", f"sqlite:///{tmp_path}/journal.db"]
    script.write_text(
        "import palm\n"
        "class Users(palm.RegisteredServer):\n"
        "    def find(self, name: str) -> str:\n"
        "        raise palm.ApplicationError(f'no user {name!r}')\n"
        "palm.run_server(Users, 'users')\n"
    )
    with cluster() as made:
        made.serve(*options, script=str(script))
        for token in "read", "call", "operator":
            (tmp_path / token).write_text(token)
            options += [f"--{token}-token-file", str(tmp_path / token)]
        with httpx.Client(base_url=gateway(made, *options).url, timeout=60, trust_env=False) as http:
            http.headers["Authorization"] = "Bearer call"
            http.post("/enqueue/users.find?id=one", content="hunter2")
            assert "hunter2" in http.get("/tasks/one/result?wait=50").text
            for token in "operator", "read":
                http.headers["Authorization"] = f"Bearer {token}"
                with http.stream("GET", "/events") as events:
                    event = next(line for line in islice(events.iter_lines(), 100) if "no user" in line)
                assert ("hunter2" in event) == ("hunter2" in http.get("/tasks").text) == (token == "operator")
            assert all("hunter2" not in http.get(path).text for path in ("/instances", "/jobs", "/hour", "/metrics"))
