"""Applies the write-back rules for a VM to the records that its guest sends."""

from __future__ import annotations

import stat
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.files.share_tree import ENVIRONMENT_MARKERS, relative_paths
from maxwell.runtimes.vm.files.stream import Kind
from maxwell.util.file_trees.write_back.baseline import is_bytecode_cache
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import NOT_DELETED, NOT_WRITTEN, PROTECTED, Refusal
from maxwell.util.file_trees.write_back.writer import WriteBack

if TYPE_CHECKING:
    from maxwell.runtimes.vm.files.stream import Record
    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.write_back.baseline import Baseline
    from maxwell.util.file_trees.write_back.report import Report

_POLICY: Final = Policy("vm", guards_settings=True)
_FILE_TYPES: Final = {
    Kind.DIRECTORY: stat.S_IFDIR,
    Kind.EXCLUDED: stat.S_IFDIR,
    Kind.SYMLINK: stat.S_IFLNK,
    Kind.DELETED: 0,
}
_REUSE: Final = "a later VM sees it only with --dir PATH"


def share_writer(share: Share, baseline: Baseline, report: Report) -> WriteBack:
    omitted = relative_paths(share, (*share.excluded, *share.protected, *dict(share.replaced)))
    return WriteBack(share.host, baseline, _POLICY, report, omitted)


def admit(writer: WriteBack, record: Record) -> bool:
    """Returns whether to apply a change, and reports one that is refused or needs attention."""
    path = record.path
    if writer.policy.keeps_originals and is_bytecode_cache(path):
        return False  # Python rebuilds a missing cache, but fails on a truncated one.
    refusal = writer.filter.refusal(path, _FILE_TYPES.get(record.kind, stat.S_IFREG))
    if refusal or record.kind == Kind.EXCLUDED:
        outcome = NOT_DELETED if record.kind == Kind.DELETED else NOT_WRITTEN
        shown = refusal or Refusal(PROTECTED, path)
        writer.report.add(outcome, shown.reason, shown.path)
        return False
    parent, _, name = path.rpartition("/")
    # An empty `.git` is only the mount point of a `--dir` whose parent was renamed.
    is_repository = f"/{path}".endswith("/.git/HEAD")
    is_marker = is_repository or (parent and name in ENVIRONMENT_MARKERS)
    if is_marker and record.kind != Kind.DELETED and not writer.baseline.versions(path):
        if is_repository:
            writer.report.add("the VM created a git repository", _REUSE, parent)
        else:
            advice = f"it needs the image's Python, and activating it runs the VM's code; {_REUSE}"
            writer.report.add("the VM created a virtual environment", advice, parent)
    return True
