"""Builds docs/ as a site in the given directory, with the mdbook in PATH.

The pages are written for the repository, so mdBook gets a copy of them in which two kinds of links are changed:

- A link to a README.md leads to index.md, as mdBook calls that page.
- A link to a text file that is not a page, in docs/ or outside, leads to a page below source/ that shows the file. So the site needs no
  address of the repository, and always shows the files of its own commit.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
PICTURES = {".png", ".svg"}
# Code, which stays as it is; or the path of a relative link.
CODE_OR_LINK = re.compile(r"(`+).*?\1|(?<=\]\()(?P<path>[^)#:\s]+)(?=[)#])", re.DOTALL)

SOURCE_PAGE = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{path} - braid</title>
<p style="font-family: sans-serif"><a href="{home}">The braid manual</a> · {path} · <a href="{name}" download>Download</a></p>
<pre style="overflow-x: auto">{text}</pre>
</html>
"""


def add_source(file: Path, pages: Path) -> Path:
    """Copies a file of the repository to below `pages`, and returns the page that shows it."""
    path = file.relative_to(ROOT)
    # GitHub Pages leaves out hidden directories, and mdBook the Markdown files that are not chapters.
    copy = pages.joinpath("source", *(part.lstrip(".") for part in path.parts))
    if copy.suffix == ".md":
        copy = copy.with_name(f"{copy.name}.txt")
    copy.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(file, copy)
    page = copy.with_name(f"{copy.name}.html")
    home = os.path.relpath(pages / "index.html", page.parent)
    text = html.escape(file.read_text(encoding="utf-8"))
    page.write_text(SOURCE_PAGE.format(path=path, home=home, name=copy.name, text=text), encoding="utf-8")
    return page


def add_page(page: Path, pages: Path) -> None:
    """Copies a page of docs/ to below `pages`, with the files that it links to."""
    copy = pages / page.relative_to(DOCS)

    def for_site(match: re.Match[str]) -> str:
        link = match["path"]
        if link is None:
            return match[0]
        target = (page.parent / unquote(link)).resolve()
        if not target.is_file() or not target.is_relative_to(ROOT):
            sys.exit(f"book: {page.relative_to(ROOT)} links to {link}, which is not a file of the repository")
        if target.is_relative_to(DOCS) and target.suffix == ".md":
            return link if page.name == "SUMMARY.md" else re.sub(r"README\.md$", "index.md", link)
        if target.is_relative_to(DOCS) and target.suffix in PICTURES:
            picture = pages / target.relative_to(DOCS)
            picture.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(target, picture)
            return link
        return os.path.relpath(add_source(target, pages), copy.parent)

    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(CODE_OR_LINK.sub(for_site, page.read_text(encoding="utf-8")), encoding="utf-8")


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as book:
        for name in ("book.toml", "book.css"):
            shutil.copy(DOCS / name, book)
        for page in sorted(DOCS.rglob("*.md")):
            add_page(page, Path(book) / "src")
        sys.exit(subprocess.run(["mdbook", "build", book, "--dest-dir", site], check=False).returncode)


if __name__ == "__main__":
    main()
