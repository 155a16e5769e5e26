"""`GET /`: the dashboard, served as a single document that loads nothing from elsewhere."""

from __future__ import annotations

import base64
import hashlib
from functools import cache
from importlib.resources import files

from aiohttp import web

SCRIPTS = (
    "page_dom.js",
    "page_charts.js",
    "page_journal.js",
    "page_task.js",
    "page_views.js",
    "page_aim.js",
    "page_session.js",
    "page_follow.js",
    "page.js",
)
"""The dashboard's scripts, which are concatenated and share one scope."""


async def page(request: web.Request) -> web.Response:
    html, policy = _build()
    return web.Response(text=html, content_type="text/html", headers={"Content-Security-Policy": policy})


@cache
def _build() -> tuple[str, str]:
    """Return the page, and a content security policy that allows only its own style and script."""
    style, script = _read("page.css"), '"use strict";\n{\n' + "\n".join(map(_read, SCRIPTS)) + "}\n"
    policy = (
        f"default-src 'none'; style-src {_hash(style)}; script-src {_hash(script)}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return _read("page.html").replace("{{style}}", style).replace("{{script}}", script), policy


def _read(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
