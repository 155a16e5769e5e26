"""Sphinx configuration. `nox -s site` builds the repository's Markdown files into a website in build/site."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

project = "PALM"
root_doc = "README"
html_show_copyright = False
include_patterns = [
    "*.md",
    "docs/*.md",
    "docs/internals/*.md",
    *(f"{folder}/README.md" for folder in ("examples", "java", "javascript", "protos")),
]
extensions = ["myst_parser"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = "PALM"
pygments_style = "default"
html_static_path = ["site.css"]
html_css_files = ["site.css"]

ROOT = Path(__file__).parents[1]
# Pages link to source files, which are not part of the site. tests/test_docs.py checks all links.
suppress_warnings = ["myst.xref_missing"]


def _add_contents(app: Any, name: str, source: list[str]) -> None:
    """Build the sidebar from the README's tables of pages, with one group per heading."""
    if name != root_doc:
        return
    for caption, table in re.findall(r"^### (.+)\n\n((?:\|.*\n)+)", source[0], re.MULTILINE):
        pages = re.findall(r"^\| \[[^\]]+\]\(([\w./-]+)\.md\)", table, re.MULTILINE)
        if caption == "Internals":
            pages += ["protos/README"]
            pages += [f"docs/internals/{page.stem}" for page in sorted((ROOT / "docs/internals").glob("*.md"))]
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n" + "\n".join(pages) + "\n```\n"


def _write_front_page(app: Any, error: Exception | None) -> None:
    """Serve the README's page as the site's index too."""
    if error is None and app.builder.name == "html":
        shutil.copyfile(Path(app.outdir, f"{root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_contents)
    app.connect("build-finished", _write_front_page)
