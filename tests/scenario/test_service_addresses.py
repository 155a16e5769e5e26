"""A real run replaces each spelling of a declared service's address in `env`, and nothing else."""

from __future__ import annotations

from urllib.parse import urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.scenario.service_addresses import is_named_in, keeps_real_address, redirect, with_declared_urls
from palm.scenario.services import ServiceBlock

SERVICES = {
    "bank": ServiceBlock(url="https://bank.invalid/v1"),
    "cache": ServiceBlock(url="rediss://localhost"),
    "mail": ServiceBlock(url="smtp://mail:587"),
}
PORTS = {service.address: port for port, service in enumerate(SERVICES.values(), 1)}


@pytest.mark.parametrize(
    ("value", "replaced"),
    [
        ("HTTPS://key:pw@Bank.invalid.:443/v1/a%20b?c=d#e", "http://key:pw@127.0.0.1:1/v1/a%20b?c=d#e"),
        ("https://bank.invalid?to=ann@shop", "http://127.0.0.1:1?to=ann@shop"),
        ("https://{bank.host}:{bank.port}/v1", "http://127.0.0.1:1/v1"),
        ('["https://bank.invalid/a","redis://[::1]"]', '["http://127.0.0.1:1/a","redis://127.0.0.1:2"]'),
        ("rediss://:pw@127.0.0.1/3?ssl_cert_reqs=none&protocol=3", "redis://127.0.0.1:2/3?protocol=3"),
        ("smtp+tls://ann@shop:pw@mail:587", "smtp+tls://ann@shop:pw@127.0.0.1:3"),
        ("--relay=mail:587", "--relay=127.0.0.1:3"),
        ("https://bank.invalid.other https://my-bank.invalid http://bank.invalid ann@mail mail:5870 {mail}", None),
    ],
)
def test_address_is_replaced(value, replaced):
    assert redirect(with_declared_urls({"A": value}, SERVICES)["A"], PORTS) == (replaced or value)


@given(
    st.tuples(
        st.sampled_from(["http://", "https://"]),
        st.sampled_from(["", "ann@", "bank.invalid:443@"]),
        st.sampled_from(["bank.invalid", "a.bank.invalid", "bank.invalid2"]),
        st.sampled_from(["", ":443", ":4430"]),
        st.sampled_from(["", "/", "/bank.invalid:443", "/a@b?c", "?a=b"]),
    ).map("".join)
)
def test_url_is_either_redirected_or_reported(url):
    before, after = urlsplit(url), urlsplit(redirect(url, PORTS))
    port = before.port or {"http": 80, "https": 443}[before.scheme]
    is_declared = (before.hostname, port) == ("bank.invalid", 443)
    assert (after.hostname == "127.0.0.1") == is_declared != keeps_real_address(url, PORTS)
    assert (after.username, after.path, after.query) == (before.username, before.path, before.query)


@pytest.mark.parametrize(
    ("name", "values", "is_named"),
    [
        ("bank", ["https://bank.invalid"], True),
        ("bank", ["https://bank.invalid/v1/charges"], True),
        ("bank", ["https://bank.invalid/v10"], False),
        ("bank", ["http://bank.invalid/v1"], False),
        ("mail", ["{mail.host}", "{mail.port}"], True),
        ("mail", ["{mail.host}", "587"], False),
        ("mail", ["mail", "{mail.port}"], False),
        ("mail", ["mail", "587"], False),
    ],
)
def test_only_a_whole_address_names_a_service(name, values, is_named):
    assert is_named_in(values, name, SERVICES[name]) is is_named
