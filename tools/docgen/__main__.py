"""Rewrites stale generated sections: `make docs-generate`."""

from docgen import REPOSITORY
from docgen.sections import stale_pages

for page, text in stale_pages().items():
    page.write_text(text, encoding="utf-8")
    print(f"updated {page.relative_to(REPOSITORY)}")
