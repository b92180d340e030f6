"""Keeps the credentials that git ignores from being copied to a VM or to another machine.

Other ignored files are copied, because jobs need environments and data, and write their results to
ignored paths. Credentials are refused and not omitted, since a job may silently go on without them.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from contextlib import closing, suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.env_file import find_assignments
from maxwell.config.exclusion_warnings import ENTRIES_MAX
from maxwell.config.exclusions import directory_patterns
from maxwell.config.redaction import SECRET_FORMS, SECRET_VALUE, Redactor, secret_variables
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import ENV_FILE_NAME, detect_encoding
from maxwell.runtimes.command.confine.env_secret_masking import SKIPPED_DIRECTORIES, mask
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, IgnoreRules, parse_pattern
from maxwell.util.user_file_io import read_file

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

FILE_BYTES_MAX: Final = 64 << 10
"""A larger file is data, and not a credential."""
_LISTED_MAX: Final = 5
_SECRET_FILE: Final = re.compile(
    r"""(?ix) \.netrc | \.pgpass | \.git-credentials | .+\.(p12|pfx)
    | (.*[._-])? (secrets?|credentials?|passwords?|api[_-]?keys?) (\.(txt|json|ya?ml|toml|ini))?
    | (.*[._-]) token (\.txt)?"""
)
_IN_SECRET_DIRECTORY: Final = re.compile(
    r"(?ix) (.*/)? \.? (secrets?|credentials) / (.*/)? [^/.]+ (\.(txt|json|ya?ml|toml|ini))?"
)
_EXCLUDES_FILE: Final = re.compile(r'(?im)^\s*excludesfile\s*=\s*"?([^"#;\n]*)')
_POSSIBLE_SECRET_FILE: Final = re.compile(
    r"""(?ix) \.npmrc | \.pypirc | id_(rsa|dsa|ecdsa|ed25519) | .+\.(pem|key|tfvars)
    | .* (secret|credential|service.?account|\.local) .* \.(json|ya?ml|toml) | token\.json"""
)
_CREDENTIAL_NAME: Final = re.compile(r"(?i)pass(word|wd|phrase)|secret|api_?key|(token|pass|pwd)$")
_SWITCH: Final = re.compile(r"(?i)true|false|yes|no|on|off|[01]|none|null|empty|unused|dummy|fake")
_PATH: Final = re.compile(r"[\w./~-]+\.(json|pem|txt|ya?ml|key)")
_SETTING: Final = re.compile(
    r"[A-Za-z_-]{1,15}|[\d.]{1,9}|[a-z]+\d+k_base|https?://[\w.:-]+(/[a-z]{0,15}\d?)*"
)
"""A word, a number, a tokenizer's name, or an address that is too plain to hold a token."""


def check_ignored_secrets(
    directory: Path,
    exclude: Sequence[str],
    *,
    is_omitted: Callable[[TreeEntry], bool] | None = None,
    masked_files: Collection[str] | None = None,
) -> None:
    """Checks a working directory that is about to be copied.

    Args:
        directory: the user's own directory.
        exclude: the job's patterns. As in the ignore file, `!PATTERN` asks for a file.
        is_omitted: selects further entries that are not copied.
        masked_files: for a VM, whose copy lacks provider keys, the files of `--env-file`.

    Raises:
        ConfigError: MX1060 if git ignores a file with a secret that the copy would have.
    """
    root = Path(os.path.realpath(directory))
    patterns = directory_patterns(root, exclude)
    excluded = IgnoreRules(patterns)
    wanted = IgnoreRules(pattern[1:] for pattern in patterns if pattern.startswith("!"))
    passed = {Path(os.path.realpath(path)) for path in masked_files or ()}
    git_rules = cache(_git_rules)

    def is_skipped(entry: TreeEntry) -> bool:
        if entry.name in SKIPPED_DIRECTORIES or excluded.is_excluded(entry):
            return True
        return is_omitted is not None and is_omitted(entry)

    def is_leak(entry: TreeEntry) -> bool:
        return (
            stat.S_ISREG(entry.status.st_mode)
            and _has_secret(root, entry, masks_keys=masked_files is not None)
            and root / entry.path not in passed
            and not wanted.find(entry.path, is_directory=False)
            and _is_ignored(root / entry.path, git_rules)
        )

    found: list[str] = []
    with (
        suppress(OSError),  # Copying the directory reports it.
        open_directory(root) as fd,
        closing(walk(fd, lambda _path, _error: None, is_excluded=is_skipped)) as entries,
    ):
        leaks = (entry.path for entry in islice(entries, ENTRIES_MAX) if is_leak(entry))
        found += islice(leaks, _LISTED_MAX)
    if found:
        raise ConfigError(
            f"the copy of {root} would contain secrets that git ignores: "
            + ", ".join(map(repr, found)),
            code="MX1060",
            hint=f"add {shlex.quote(f'/{found[0]}')} to {IGNORE_FILE} to leave that file out, or "
            f"{shlex.quote(f'!/{found[0]}')} to copy it; --exclude takes the same patterns, and "
            "--env-file passes variables",
        )


def _has_secret(root: Path, entry: TreeEntry, *, masks_keys: bool) -> bool:
    """Goes by name for the likes of `api_key.txt`, and by content for `.env` or `server.pem`."""
    if not 0 < entry.status.st_size <= FILE_BYTES_MAX:
        return False
    if _IN_SECRET_DIRECTORY.fullmatch(entry.path) or _SECRET_FILE.fullmatch(entry.name):
        return True
    if ENV_FILE_NAME.fullmatch(entry.name):
        data = mask(_read(root / entry.path), {}) if masks_keys else _read(root / entry.path)
        return any(secrets_of_env_file(data)) or bool(SECRET_FORMS.search(_decoded(data)))
    text = _decoded(_read(root / entry.path)) if _POSSIBLE_SECRET_FILE.fullmatch(entry.name) else ""
    return Redactor(()).text(text) != text


def secrets_of_env_file(data: bytes) -> Iterator[tuple[str, str]]:
    """Yields the names and values of a `.env` file's secrets, also those that are commented out."""
    for name, value, _, is_comment in find_assignments(_decoded(data)):
        line = f"{name}={value}"
        if not value or (is_comment and " " in value) or _is_setting(name, value):
            continue
        if secret_variables([(name, value)]) or Redactor(()).text(line) != line:
            yield name, value


def _is_setting(name: str, value: str) -> bool:
    """Many settings only have a secret's word in their name, such as `TOKEN_LIMIT=4000`."""
    if _SWITCH.fullmatch(value) or _PATH.fullmatch(value):
        return True
    is_credential = _CREDENTIAL_NAME.search(name) or SECRET_VALUE.search(value)
    return not is_credential and bool(_SETTING.fullmatch(value))


def _decoded(data: bytes) -> str:
    return data.decode(detect_encoding(data), "replace")


def _is_ignored(path: Path, git_rules: Callable[[Path], IgnoreRules]) -> bool:
    """Applies the ignore files from a file's directory up to its repository's top, if any."""
    for parent in path.parents:
        if git_rules(parent).find(str(path.relative_to(parent)), is_directory=False):
            return True
        if os.path.lexists(parent / ".git"):
            break
    return False


def _git_rules(directory: Path) -> IgnoreRules:
    patterns: list[str] = []
    own = [_users_ignore_file()] if os.path.lexists(directory / ".git") else []
    for path in (*own, directory / ".git/info/exclude", directory / ".gitignore"):
        for line in os.fsdecode(_read(path)).splitlines():
            with suppress(ValueError):  # Git skips an invalid pattern too.
                if line.strip() and not line.startswith("#") and parse_pattern(line):
                    patterns.append(line)
    return IgnoreRules(patterns)


def _users_ignore_file() -> Path:
    """Returns git's `core.excludesFile`, which applies to every repository of this user."""
    folder = os.path.expanduser(f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/git")
    configs = (Path(folder, "config"), Path(os.path.expanduser("~/.gitconfig")))
    names = _EXCLUDES_FILE.findall(os.fsdecode(b"\n".join(map(_read, configs))).replace("\0", ""))
    return Path(os.path.expanduser(names[-1].strip())) if names else Path(folder, "ignore")


def _read(path: Path) -> bytes:
    try:
        return read_file(path, FILE_BYTES_MAX)
    except OSError, ValueError:
        return b""
