"""The write-back rules that differ between kinds of job."""

from typing import NamedTuple


class Policy(NamedTuple):
    """The rules that differ between kinds of job."""

    suffix: str
    """Appended to the name of the job's version in a conflict."""
    protected_names: frozenset[bytes] = frozenset()
    """Lower-case names that are never written at any depth, besides `Baseline.protected`."""
    applies_deletions: bool = True
    allows_outside_links: bool = True
    reuses_conflict_copies: bool = False
    """Whether an identical earlier copy serves for a conflict, so that a delivery can be repeated.
    Unsafe if more change sets follow, since they would overwrite that copy."""
    compares_inodes: bool = False
    """Whether the baseline's fingerprints have inode numbers."""
    guards_settings: bool = False
    """Whether the job is kept from changing `.maxwellignore` and git's hooks and configuration."""
    continues_repositories: bool = True
    """Whether it may add to a `.git` that a job has created, so that a delivery can be repeated.
    Unsafe unless those that predate the job are copied or protected."""
    keeps_excluded: bool = False
    """Whether an excluded result counts as not delivered, since the job had other patterns."""
    keeps_originals: bool = False
    """Whether a crash may have damaged the job's files, so that none may replace a host entry."""
