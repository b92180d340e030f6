"""Uploads a VM's working directory to a remote node, and writes the job's results back.

The node returns an archive of the job's changes, and a *manifest* of what was uploaded. A local
file that differs from the manifest has been edited since, so it is not overwritten.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import stat
import tarfile
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.client.upload_selection import UploadFile, digest_and_size
from maxwell.config.exclusion_mistakes import check_exclusions
from maxwell.config.exclusions import directory_patterns, requested_patterns
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError
from maxwell.records.api.models import DIRECTORY_BYTES_MAX
from maxwell.records.run_directory import file_name
from maxwell.records.run_marks import is_batch_run_entry
from maxwell.runtimes.ignored_secrets import check_ignored_secrets
from maxwell.util.file_trees.archive.directory_tarball import (
    is_larger_than,
    write_archive,
)
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, IgnoreRules
from maxwell.util.file_trees.archive.largest_entry import exclusion_hint
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK
from maxwell.util.file_trees.write_back.archive_reader import (
    DAMAGED,
    DELETED,
    EXCLUDE,
    ORIGIN,
    Manifest,
    extract_changes,
)
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import NOT_COPIED
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from maxwell.records.api.models import Submission
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

_HINT: Final = "run the command from a project directory, or an empty one"
_PROTECTED_NAMES: Final = frozenset({b".venv"})
"""The job may not write here, because other tools would run what it wrote."""


def local_directory(work: Submission) -> Path:
    """Returns the client's directory that a submission uploads."""
    return Path(os.path.realpath(Path(work.folder, str((work.process or {}).get("folder", "")))))


def pack_directory(work: Submission, out: IO[bytes]) -> tuple[Submission, UploadFile, list[str]]:
    """Archives a VM's working directory into the named file `out`.

    Returns:
        The submission that refers to the archive, the archive, and warnings about omitted files.

    Raises:
        ConfigError: MX2022 if it is too large, MX1060 if it is private, MX1101 if it is unreadable.
    """
    directory = local_directory(work)
    folder = str((work.process or {}).get("folder", ""))
    if work.tasks is not None and TaskTemplate(work.tasks.columns).is_in(folder):
        raise ConfigError(
            "tasks: a working directory that is copied cannot have placeholders", code="MX1009"
        )
    if Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(directory):
        raise ConfigError(
            f"cannot upload {directory}: it contains your home directory", code="MX1060", hint=_HINT
        )
    check_exclusions(directory, requested := requested_patterns(work.process))
    patterns = directory_patterns(directory, requested)
    rules = IgnoreRules(patterns)

    def is_excluded(entry: TreeEntry) -> bool:
        return rules.is_excluded(entry) or is_batch_run_entry(entry) or _check_entry(entry)

    check_ignored_secrets(directory, patterns, is_omitted=_check_entry)
    try:
        if is_larger_than(directory, DIRECTORY_BYTES_MAX, is_excluded=is_excluded):
            raise ConfigError(
                f"{directory} exceeds the upload limit of {size_text(DIRECTORY_BYTES_MAX)}",
                code="MX2022",
                hint=exclusion_hint(directory, is_excluded),
            )
        origin = tarfile.TarInfo(ORIGIN)
        origin.type, origin.mode = tarfile.DIRTYPE, 0o700
        origin.pax_headers = {"comment": _origin(directory)}
        out.write(origin.tobuf(tarfile.PAX_FORMAT))
        skipped = write_archive(directory, out, DIRECTORY_BYTES_MAX, is_excluded=is_excluded)
    except OSError as error:
        raise ConfigError(
            f"failed to archive {directory}: {error.strerror}", code="MX1101"
        ) from error
    digest, size = digest_and_size(Path(out.name))
    process = {key: value for key, value in (work.process or {}).items() if key != "folder"}
    if rules.matches(IGNORE_FILE, is_directory=False):  # Otherwise the node reads the file.
        process["exclude"] = list(patterns)
    files = {str(directory): digest} if "count" in process else {}  # A retry uploads it again.
    work = replace(work, process=process, directory=digest, files=files, masked_files=[])
    return work, UploadFile(Path(out.name), size), skipped.warnings(NOT_COPIED)


def _origin(directory: Path) -> str:
    """Identifies a directory, so that a download can tell whether it goes back to the same one."""
    return hashlib.sha256(os.fsencode(os.path.realpath(directory))).hexdigest()


def _check_entry(entry: TreeEntry) -> bool:
    """Raises `OSError` for an entry that may hold secrets or cannot work on another machine.

    The archiver skips such an entry with a warning, whereas returning True would skip it silently.
    """
    mode = entry.status.st_mode
    if entry.name == ".env" or entry.name.startswith(".env."):
        raise OSError(errno.EPERM, "may contain secrets; use --env-file")
    if entry.name == ".git":
        raise OSError(errno.EPERM, "git repository")
    if stat.S_ISDIR(mode) and os.access(
        f"{entry.name}/pyvenv.cfg", os.F_OK, dir_fd=entry.parent_fd
    ):
        raise OSError(errno.EPERM, "virtual environment")
    if stat.S_ISLNK(mode) and os.path.isabs(os.readlink(entry.name, dir_fd=entry.parent_fd)):
        raise OSError(errno.EINVAL, OUTSIDE_LINK)
    return False


def write_results(
    archive: Path, manifest: bytes, directory: Path, job: str
) -> tuple[list[str], bool]:
    """Extracts a job's changes. A file that was changed or deleted locally is saved as `NAME.JOB`.

    Returns:
        Warnings, and whether the content of every file was written.

    Raises:
        ConfigError: MX2022 if the directory cannot be written or the download is invalid.
    """
    policy = Policy(
        file_name(job),
        _PROTECTED_NAMES,
        applies_deletions=False,
        allows_outside_links=False,
        reuses_conflict_copies=True,
        guards_settings=True,
        continues_repositories=False,
        keeps_excluded=True,
    )
    try:
        # msgspec's decoder rejects the lone surrogates of a name that is not UTF-8.
        before = msgspec.convert(json.loads(manifest), Manifest)
        directory.mkdir(parents=True, exist_ok=True)
        # Besides the uploaded paths, the manifest has four entries that describe the whole job.
        is_origin = before.pop(ORIGIN, None) == (stat.S_IFDIR, _origin(directory))
        deleted = map(str, before.pop(DELETED, ())[1:])  # Every entry starts with a file type.
        policy = policy._replace(keeps_originals=before.pop(DAMAGED, None) is not None)
        exclude = requested_patterns({"exclude": list(before.pop(EXCLUDE, ())[1:])})
        # No upload has a `.git`, so do not let the node's manifest claim one.
        before = {path: entry for path, entry in before.items() if ".git" not in path.split("/")}
        return extract_changes(
            archive,
            before,
            directory.resolve(),
            policy,
            patterns=directory_patterns(directory, exclude),
            is_origin=is_origin,
            deleted=deleted,
        )
    except (OSError, tarfile.TarError, ValueError, msgspec.ValidationError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(
            f"failed to write the results of {job} to {directory}: {reason}",
            code="MX2022",
            hint=f"try again with `maxwell wait {job} --download DIR`",
        ) from error
