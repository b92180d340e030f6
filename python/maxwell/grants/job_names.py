"""Per-grant job namespaces.

A node stores a grant's job as `NAME@GRANT_ID`. Submitted names cannot contain `@`, so a grant's job
names cannot collide with those of another grant or of the operator.
"""

from __future__ import annotations

from typing import Final

SEPARATOR: Final = "@"


def qualified_name(name: str, grant_id: str) -> str:
    """Returns the node-wide name of a grant's job."""
    return f"{name}{SEPARATOR}{grant_id}"


def unqualified_name(name: str) -> str:
    """Returns a job's name as it was submitted.

    >>> unqualified_name("job@00aa"), unqualified_name("job")
    ('job', 'job')
    """
    return name.partition(SEPARATOR)[0]
