"""How a fake service makes its ids, and where the server keeps them, does not change the verdict."""

import pytest

SERVER = """
import itertools, uuid
import flask, requests
import palm

URL = "https://tax.example/v1/receipts"

def prepare(sim):
    app, numbers, issued, signed = flask.Flask("tax"), itertools.count(1), {{}}, set()

    @app.post("/v1/receipts")
    def issue():
        n = next(numbers)
        return {{"id": issued.setdefault(flask.request.headers["Idempotency-Key"], {new_id})}}

    @app.post("/v1/receipts/<id>/sign")
    def sign(id):
        return ({{}}, 409) if id in signed else signed.add(id) or {{}}

    sim.http("https://tax.example", app)

class Till(palm.RegisteredServer):
    @palm.rpc
    def close(self) -> None:
        if self.store.get("receipt") is None:
            id = requests.post(URL, headers={{"Idempotency-Key": uuid.uuid4().hex}}).json()["id"]
            {use}
"""
IDS = {"number": "n", "prefix": "f'r_{n}'", "padded": "f'R-{8 + n:06}'", "random": "uuid.uuid4().hex"}
KEEP = "self.store.put('receipt', f'copies: 2, link: /r/{id}.pdf'.encode())"
USES = {
    "text": KEEP,
    "key": "self.store.put(f'receipts/{id}', b'2')",
    "request": f"requests.post(f'{{URL}}/{{id}}/sign').raise_for_status(); {KEEP}",
}
CRASH = ["--call", "close", "{}", "--replay", "0/kill-after:http:1"]


@pytest.fixture
def kinds_found(check, tmp_path):
    def run(ids, use, arguments):
        (tmp_path / "till.py").write_text(SERVER.format(new_id=IDS[ids], use=use))
        done = check("till.py", "--setup", "till:prepare", "--json", *arguments)
        assert done.report, done.stderr
        return {finding["kind"] for finding in done.report["errors"] + done.report["questions"]}

    return run


@pytest.mark.sample("text-number", "request-prefix")
@pytest.mark.parametrize("ids", IDS)
@pytest.mark.parametrize("use", USES)
def test_request_that_is_repeated_after_a_crash_is_a_question(kinds_found, ids, use):
    assert kinds_found(ids, USES[use], CRASH) == {"repeated effect"}


def test_no_race_or_fault_makes_a_counted_id_an_error(kinds_found):
    assert kinds_found("number", KEEP, ["--only-required"]) == {"repeated effect"}


@pytest.mark.parametrize("value", ["copies: {attempt}, id: {id}", "id: {id if attempt == 1 else 0}"])
def test_wrong_number_after_a_repeated_request_is_still_an_error(kinds_found, value):
    use = f"attempt = self.message.attempt; self.store.put('receipt', f'{value}'.encode())"
    assert kinds_found("number", use, CRASH) == {"lost effect"}


INVOICES = """
import itertools, uuid
import flask, requests
import palm

def prepare(sim):
    app, numbers = flask.Flask("books"), itertools.count(1)
    app.post("/invoices")(lambda: {{"id": (lambda n: {new_id})(next(numbers))}})
    sim.http("https://books.example", app)

def new_invoice():
    return str(requests.post("https://books.example/invoices").json()["id"]).encode()

class Invoices(palm.RegisteredServer):
    @palm.rpc
    def issue(self) -> str:
        if (id := self.store.get("invoice")) is None:
            {keep}
        return id.decode()
"""
KEEPS = {
    "last": "self.store.put('invoice', id := new_invoice())",
    "first": "self.store.put_if_absent('invoice', id := new_invoice())",
    "agreed": "self.store.put_if_absent('invoice', new_invoice()); id = self.store.get('invoice')",
}


@pytest.mark.sample("last-number", "first-random")
@pytest.mark.parametrize("ids", IDS)
@pytest.mark.parametrize("keep", KEEPS)
def test_race_is_an_error_if_callers_get_different_ids_even_if_repeats_are_accepted(check, tmp_path, ids, keep):
    (tmp_path / "invoices.py").write_text(INVOICES.format(new_id=IDS[ids], keep=KEEPS[keep]))
    accepted = ["--accept", "invoices.issue:http:books.example"]
    race = ["--call", "issue", "{}", "--call", "issue", "{}", "--replay", "0"]
    report = check("invoices.py", "--setup", "invoices:prepare", "--json", *accepted, *race).report
    if keep == "agreed":
        assert (report["errors"], report["questions"], report["accepted"]) == ([], [], accepted[1:])
    else:
        assert [error["kind"] for error in report["errors"]] == ["race"]
