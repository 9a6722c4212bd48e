"""Checks that each link and image of the built book leads to a file of the book, and to an existing anchor.

    python3 tests/tidy/book/links.py target/book

The test target `docs` checks the same links in the Markdown files. This check finds those that only the book breaks,
because it has fewer files and derives its own anchors. Links to other sites are not followed.
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.add(value)


def resolves(link: str, source: Path, book: Path, pages: dict[Path, Page]) -> bool:
    url = urlsplit(link)
    if url.scheme:
        return True
    target = (source.parent / unquote(url.path)).resolve() if url.path else source
    if not target.is_relative_to(book) or not target.is_file():
        return False
    return not url.fragment or (target in pages and unquote(url.fragment) in pages[target].anchors)


def main(book: Path) -> None:
    pages = {path: Page(path) for path in sorted(book.rglob("*.html"))}
    if not pages:
        sys.exit(f"{book} has no page; run `mdbook build docs` first")
    links = [(path, link) for path, page in pages.items() for link in sorted(page.links)]
    broken = [f"{path.relative_to(book)}: {link}" for path, link in links if not resolves(link, path, book, pages)]
    if broken:
        sys.exit("broken links in the book:\n" + "\n".join(broken))
    print(f"{len(links)} links on {len(pages)} pages resolve")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
