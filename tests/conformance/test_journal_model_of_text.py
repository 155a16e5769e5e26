"""The journal tells parameters from other question marks, and passwords from the rest of a URL, in generated text."""

from __future__ import annotations

from contextlib import closing
from random import Random
from urllib.parse import quote

import pytest

from palm.errors import BadRequest
from palm.journal.urls import database_at, open_journal
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

PIECES = ["?", "?1", "%", "%s", "'", '"', "\\", "--", "$", "$$", " ", "e", ";", "/", "@", ":", "&", "=", "#", "ü"]
SECRETS = ["password", "sslpassword"]


def generate_text(rng: Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randint(0, 4)))


def generate_column(rng: Random) -> tuple[str, list[str], str]:
    """Return an expression for PostgreSQL, its parameters and its value."""
    text = rng.choice(["", "'", '"', "\\"]) + generate_text(rng) + rng.choice(["", "?"])
    doubled, escaped = text.replace("'", "''"), text.replace("\\", "\\\\").replace("'", "\\'")
    name = text.replace('"', '""')
    parameters = [
        "?::text",
        f'?::text AS "x{name}"',
        "?::text AS a$b$",
        f"/* {text} */ ?::text",
        f"/* a\n/* {text} */ {text} */ ?::text",
        f"-- {text}\n?::text",
    ]
    literals = [f"'{doubled}'", f"E'{escaped}'", f"e'{escaped}'", f"text'{doubled}'", f"$tag${text}$tag$"]
    literals += [f"$${text}\n$$::char({len(text) + 1})"] * ("$" not in text)
    expression = rng.choice(parameters + literals)
    value = f"{text}\n" if expression.startswith("$$") else text
    return expression, [text] * (expression in parameters), value


@pytest.mark.reaches("a question mark is text")
def test_statement_gets_its_parameters_and_keeps_its_literals(postgres_url: str) -> None:
    @random_examples(10)
    def check(seed: int) -> None:
        rng = Random(seed)
        with journal.transaction() as tx:
            for _ in range(30):
                expressions, parameters, values = zip(*(generate_column(rng) for _ in range(3)), strict=True)
                sql = f"SELECT {', '.join(expressions)}"
                if 0 < len(sum(parameters, [])) < sql.count("?"):
                    reach("a question mark is text")
                assert tx.execute(sql, sum(parameters, [])) == [values], sql

    with closing(open_journal(postgres_url)) as journal:
        check()


@random_examples(10)
def test_password_appears_in_no_url_and_in_no_error(seed: int) -> None:
    """Nothing connects. A password that is escaped as it should be is also accepted."""
    pytest.importorskip("psycopg")
    rng = Random(seed)
    for _ in range(30):
        password, name = f"Zq7{generate_text(rng)}Zq7", rng.choice(SECRETS)
        scheme = rng.choice(["postgresql", "postgres", "PostgreSQL", "postgresql+psycopg"])
        encoded, quoted = quote(password, safe=""), password.replace("\\", "\\\\").replace("'", "\\'")
        valid = [
            f"{scheme}://me:{encoded}@localhost/shop",
            f"{scheme}://:{encoded}@localhost:5432/shop?{name}={encoded}",
            f"{scheme}://localhost/shop?user=me&{name}={encoded}&sslmode=disable",
            f"{scheme}://localhost/shop?{name.replace('w', '%77')}={encoded}",
            f"dbname=shop {name} = '{quoted}' host=localhost",
        ]
        for text in valid:
            database = database_at(text)
            assert database.dialect == "postgresql" and "shop" in database.url and "Zq7" not in database.url, text
        raw = password.replace("=", "")  # with "=", the rest of a password is also a valid query string
        for text in f"{scheme}://me:{raw}@localhost/shop", f"'{valid[0]}'", f" {valid[1]}", f"host=a {name}={raw}":
            try:
                shown = database_at(text).url
            except BadRequest as error:
                shown = f"{error} {error.__cause__}"
            assert "Zq7" not in shown, text
