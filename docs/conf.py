"""Sphinx configuration. `nox -s site` builds the repository's Markdown files into a website in build/site."""

from __future__ import annotations

import json
import posixpath
import re
import shutil
import subprocess
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any

project = "PALM"
root_doc = "README"
html_show_copyright = False
include_patterns = [
    "*.md",
    "docs/*.md",
    "docs/reference/*.md",
    "docs/internals/*.md",
    *(f"{folder}/README.md" for folder in ("bench", "bench/check", "examples", "java", "javascript", "protos")),
]
extensions = ["myst_parser"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = "PALM"
pygments_style = "default"
html_static_path = ["site.css", "search.js"]
html_css_files = ["site.css"]

ROOT = Path(__file__).parents[1]
LANGUAGES = {".java": "java", ".py": "python", ".xml": "xml", ".yaml": "yaml"}
_linked_folders: set[Path] = set()


def _add_contents(app: Any, name: str, source: list[str]) -> None:
    """Build the sidebar from docs/index.md, with one group per heading, and from the reference's index."""
    if name == "docs/api":
        source[0] += _toctree(re.findall(r"\]\((reference/[\w-]+)\.md", source[0]))
    if name != root_doc:
        return
    source[0] += _toctree(["docs/index"])
    _, *parts = (ROOT / "docs/index.md").read_text(encoding="utf-8").split("\n## ")
    for part in parts:
        pages = [posixpath.normpath(f"docs/{link}") for link in re.findall(r"\]\(([\w./-]+)\.md\)", part)]
        source[0] += _toctree(pages, caption=part.partition("\n")[0])


def _toctree(pages: list[str], caption: str = "") -> str:
    options = f":hidden:\n:caption: {caption}" if caption else ":hidden:"
    return f"\n```{{toctree}}\n{options}\n\n" + "\n".join(dict.fromkeys(pages)) + "\n```\n"


def _link_folders(app: Any, name: str, source: list[str]) -> None:
    """Point each link to a folder, such as an example's, at a page that shows the folder's files."""

    def replace(link: re.Match[str]) -> str:
        folder = (ROOT / name).parent / link[2]
        if not folder.is_dir():
            return link[0]
        _linked_folders.add(folder.resolve())
        return f'<a href="{link[2]}/files.html">{link[1]}</a>'

    source[0] = re.sub(r"\[([^\]]+)\]\(([\w./-]+)\)", replace, source[0])


def _folder_pages(app: Any) -> Iterator[tuple[str, dict[str, str], str]]:
    for folder in sorted(_linked_folders):
        title = folder.relative_to(ROOT).as_posix()
        body = [f"<h1>{escape(title)}</h1>"]
        for name in subprocess.check_output(["git", "ls-files"], cwd=folder, text=True).splitlines():
            text = (folder / name).read_text(encoding="utf-8", errors="replace")
            language = LANGUAGES.get(Path(name).suffix, "text")
            body += [f"<h2>{escape(name)}</h2>", app.builder.highlighter.highlight_block(text, language, force=True)]
        yield f"{title}/files", {"title": title, "body": "\n".join(body)}, "page.html"


def _add_section_search(app: Any, name: str, *_: Any) -> None:
    """Give the search page the text of every section, and the script that ranks them."""
    if name == "search":
        sections = [section for page in sorted(app.env.found_docs) for section in _sections_of(app, page)]
        # Unescaped, an example's </script> would end the element.
        app.add_js_file(None, body="const SECTIONS = " + json.dumps(sections).replace("<", r"\u003c"))
        app.add_js_file("search.js", loading_method="defer")


def _sections_of(app: Any, page: str) -> Iterator[dict[str, str]]:
    """Yield each section with its own text. One that has only subsections gets their headings as its text."""
    for section in app.env.get_doctree(page).findall(lambda node: node.tagname == "section"):
        heading, *paragraphs = (child.astext() for child in section.children if child.tagname != "section")
        if not paragraphs:
            paragraphs = [child[0].astext() for child in section.children if child.tagname == "section"]
        if paragraphs:
            yield {
                "page": page,
                "pageTitle": app.env.titles[page].astext(),
                "heading": heading,
                "anchor": section["ids"][0],
                "text": " ".join(paragraphs),
            }


def _write_front_page(app: Any, error: Exception | None) -> None:
    """Serve the README's page as the site's index too."""
    if error is None and app.builder.name == "html":
        shutil.copyfile(Path(app.outdir, f"{root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_contents)
    app.connect("source-read", _link_folders)
    app.connect("html-collect-pages", _folder_pages)
    app.connect("html-page-context", _add_section_search)
    app.connect("build-finished", _write_front_page)
