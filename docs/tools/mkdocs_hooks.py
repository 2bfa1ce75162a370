"""Lets MkDocs build the site from pages that are written to be read in the repository."""

import pathlib
import re

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = pathlib.Path(__file__).resolve().parents[2]
INDEX = "docs/README.md"
PROJECT_PAGES = {
    "Changelog": "CHANGELOG.md",
    "Contributing": "CONTRIBUTING.md",
    "Security policy": "SECURITY.md",
    "Test commands": "test-env/README.md",
    "Fuzzing": "fuzz/README.md",
}
PAGES = ["README.md", *PROJECT_PAGES.values(), "docs/**/*.md"]
ASSETS = ["LICENSE-*", "docs/*.css", "docs/*.png", "docs/**/*.svg", "examples/**/*.*"]

def on_config(config: MkDocsConfig) -> None:
    """Takes the navigation from the manual's index: a section for each heading, and a page for each table row."""
    config.nav = [{"Introduction": "README.md"}, {"Contents": INDEX}]
    for section in (ROOT / INDEX).read_text().split("\n## ")[1:]:
        rows = re.findall(r"^\| \[(.+?)\]\((.+?)\) \|", section, re.MULTILINE)
        config.nav.append({section.partition("\n")[0]: [{title: f"docs/{path}"} for title, path in rows]})
    config.nav.append({"Project": [{title: path} for title, path in PROJECT_PAGES.items()]})

def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Gives the site the layout of the repository, so that links to the README and the examples work in both."""
    theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = sorted(str(path.relative_to(ROOT)) for pattern in PAGES + ASSETS for path in ROOT.glob(pattern))
    return Files(theme + [File(path, str(ROOT), config.site_dir, config.use_directory_urls) for path in paths])

def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    # Most searches are for the guides and the reference.
    if page.file.src_uri in [INDEX, *PROJECT_PAGES.values()] or page.file.src_uri.startswith("docs/internals/"):
        page.meta["search"] = {"boost": 0.3}
    # The manual names these pages without a link, because the package does not have them.
    root = "../" * page.file.src_uri.count("/")
    for path in PROJECT_PAGES.values():
        markdown = re.sub(rf"(?<!\[)`{re.escape(path)}`", f"[`{path}`]({root}{path})", markdown)
    return from_commonmark(markdown)

def from_commonmark(markdown: str) -> str:
    """Converts the two features of CommonMark that Python-Markdown does not understand."""
    # Words after the language of a code block. A file name becomes its title.
    markdown = re.sub(r"^( *```\w+) (/.*)$", r'\1 title="\2"', markdown, flags=re.MULTILINE)
    markdown = re.sub(r"^( *```\w+) \w+$", r"\1", markdown, flags=re.MULTILINE)
    # The contents of a list item must be indented by four spaces, whatever the width of its marker.
    lines, padding, is_code = [], "", False
    for line in markdown.splitlines():
        if line.startswith(" "):
            line = padding + line
        elif line and not is_code:
            marker = re.match(r"(-|\d+\.) ", line)
            padding = " " * (4 - marker.end()) if marker else ""
        is_code ^= line.lstrip().startswith("```")
        lines.append(line)
    return "\n".join(lines)
