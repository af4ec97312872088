"""Checks that links, anchors and the paths that documents name exist."""

import re
from collections.abc import Iterator

from pages import ROOT, Page

LINK = re.compile(r"\]\(([^)\s]+)\)")
CODE = re.compile(r"`[^`]+`|^    .*", re.MULTILINE)
# A word in capitals, as in `control-VERSION.txt`, is a placeholder, and so is `*`.
PATH = re.compile(r"(?<![\w./-])(?:\.ci|benches|docs|examples|fuzz|simulations|src|tests|wit)/"
                  r"[\w./*-]*[\w*/]")
PLACEHOLDER = re.compile(r"\*|\b[A-Z]{3,}\b(?!\.md)")
DOCUMENT = re.compile(r"(?<![\w/])docs/(?:[\w-]+/)*[\w-]+\.md")


def check_page(page: Page) -> Iterator[str]:
    for link in LINK.finditer(page.prose):
        if not re.match(r"\w+:", link[1]) and not leads_somewhere(page, link[1]):
            yield f"{page.name}:{page.line_at(link.start())}: broken link {link[1]}"
    # Examples that run may name files of the projects that they create.
    texts = [(page.line_at(code.start()), code[0]) for code in CODE.finditer(page.prose)]
    texts += [(block.line, block.text) for block in page.blocks if block.info == "sh"]
    for line, text in texts:
        for path in PATH.findall(text):
            if not PLACEHOLDER.search(path) and not exists(page, path):
                yield f"{page.name}:{line}: there is no {path}"


def leads_somewhere(page: Page, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.path.parent / name if name else page.path
    return target.exists() and (not anchor or target.is_file() and anchor in Page(target).anchors())


def exists(page: Page, path: str) -> bool:
    """Whether this is a file, a directory or a Rust module."""
    return any((base / f"{path}{ending}").exists()
               for base in (ROOT, page.path.parent) for ending in ("", ".rs"))


def check_sources(files: list[str]) -> Iterator[str]:
    """Checks the documents that comments and error messages refer to."""
    for name in files:
        if name.startswith(("src/", "examples/", "wit/")) and not name.endswith(".md"):
            text = (ROOT / name).read_text(errors="replace")
            missing = {path for path in DOCUMENT.findall(text) if not (ROOT / path).exists()}
            yield from (f"{name}: there is no {path}" for path in missing)
