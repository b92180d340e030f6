"""Rewrites stale generated sections: `make docs-generate`."""

from docgen import REPOSITORY
from docgen.sections import update_pages

for page in update_pages():
    print(f"updated {page.relative_to(REPOSITORY)}")
