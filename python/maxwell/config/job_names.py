"""Per-grant job namespaces.

A node stores a grant's job as `NAME@GRANT_ID`. Submitted names cannot contain `@`, so a grant's job
names cannot collide with those of another grant or of the operator.
"""

from __future__ import annotations

from typing import Final

_SEPARATOR: Final = "@"


def qualified_name(name: str, grant_id: str) -> str:
    """Returns the node-wide name of a grant's job."""
    return f"{name}{_SEPARATOR}{grant_id}"


def unqualified_name(name: str) -> str:
    """Returns a job's name as it was submitted.

    >>> unqualified_name("job@00aa"), unqualified_name("job")
    ('job', 'job')
    """
    return name.partition(_SEPARATOR)[0]


def grant_id_of(name: str) -> str:
    """Returns the grant ID in a job's name, or an empty string if there is none."""
    return name.partition(_SEPARATOR)[2]


def has_grant_suffix(name: str) -> bool:
    return _SEPARATOR in name


def split_grant_suffix(name: str) -> tuple[str, str]:
    """Returns the submitted name and its `@GRANT_ID` suffix, which may be empty."""
    base, separator, grant_id = name.partition(_SEPARATOR)
    return base, separator + grant_id
