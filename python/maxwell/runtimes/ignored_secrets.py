"""Keeps the credentials that git ignores out of sandboxes, VMs and other machines.

Other ignored files are copied, because jobs need environments and data, and write their results to
ignored paths. Credentials are refused and not omitted, since a job may silently go on without them.

`check_ignored_secrets` checks a copy, and `secrets_to_hide` a sandbox's view. Both refuse a file if
`_has_secret` and `_is_ignored` hold, unless Maxwell's own patterns exclude it or ask for it (`!`).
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
from maxwell.config.exclusion_mistakes import ENTRIES_MAX
from maxwell.config.exclusions import directory_patterns
from maxwell.config.redaction import SECRET_FORMS, SECRET_VALUE, Redactor, secret_variables
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import (
    ENV_FILE_NAME,
    detect_encoding,
    read_regular_file,
)
from maxwell.records.directory_use import ATTEMPTS_DIR
from maxwell.records.run_marks import is_batch_run
from maxwell.runtimes.command.confine.env_secret_masking import (
    SKIPPED_DIRECTORIES,
    find_files,
    mask,
    mask_settings,
    settings_file,
)
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, IgnoreRules, parse_pattern

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

FILE_BYTES_MAX: Final = 64 << 10
"""A larger file is data, and not a credential."""
_LISTED_MAX: Final = 5
_INDEX_BYTES_MAX: Final = 64 << 20
"""Enough for 500,000 tracked files."""
_NODE_KEY: Final = "node.key"
"""Maxwell's signing key, which no job needs."""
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
_CANDIDATE: Final = re.compile(
    r"secret|credential|pass|key|token|account|env|id_|\.(?:git$|local|netrc|npmrc|pypirc|tfvars"
    r"|p12|pem|pfx)"
)
"""A fast first test, which occurs in the lower-case path of every file that may have a secret."""
_GIT_CREDENTIALS: Final = re.compile(
    rb"(?im)https?://([^/\s]*:|[^/\s]{20})[^/\s]*@|^\s*extraheader"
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
    excluded, wanted = IgnoreRules(patterns), _wanted(patterns)
    passed = {Path(os.path.realpath(path)) for path in masked_files or ()}
    git_rules = cache(_git_rules)

    def is_skipped(entry: TreeEntry) -> bool:
        if entry.name in SKIPPED_DIRECTORIES or excluded.is_excluded(entry):
            return True
        return is_omitted is not None and is_omitted(entry)

    def is_leak(entry: TreeEntry) -> bool:
        return (
            _has_secret(root, entry.path, entry.status, masks_keys=masked_files is not None)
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


def secrets_to_hide(root: Path, settled: Collection[Path]) -> list[Path]:
    """Checks a resolved directory that a sandbox shows, within the limits of `find_files`.

    Args:
        settled: the resolved paths that the user has asked for, or that are hidden anyway.

    Returns:
        The files with secrets that the directory's ignore file excludes, and Maxwell's own keys.

    Raises:
        ConfigError: MX1060 if git ignores another file with a secret.
    """
    secrets = [name for name in _secrets_below(root) if not _is_settled(root, name, settled)]
    patterns = directory_patterns(root) if secrets else ()
    excluded, wanted, git_rules = IgnoreRules(patterns), _wanted(patterns), cache(_git_rules)
    hidden: list[Path] = []
    found: list[str] = []
    for name in sorted(set(secrets)):
        if excluded.find(name, is_directory=False):
            hidden.append(root / name)
        elif wanted.find(name, is_directory=False):
            continue
        elif (root / name).name == _NODE_KEY and _is_ignored(root / name, git_rules):
            hidden.append(root / name)
        elif "/.git/" in name or _is_ignored(root / name, git_rules):
            found.append(name)
    if found:
        raise _shown_error(root, found)
    return hidden


def _shown_error(root: Path, found: Sequence[str]) -> ConfigError:
    path = str(root / found[0])
    if "/.git/" in found[0]:
        repository = shlex.quote(os.path.dirname(path))
        hint = f"remove the credentials, or show them with --dir {repository}"
    else:
        is_env = ENV_FILE_NAME.fullmatch(os.path.basename(path))
        option = shlex.join(("--env-file", path) if is_env else ("--dir", f"{path}:ro"))
        hint = (
            f"pass {option} if the command needs that file; otherwise, hide it by adding "
            f"{shlex.quote(f'/{found[0]}')} to {root / IGNORE_FILE}"
        )
    return ConfigError(
        f"the sandbox would show {root} with secrets that git ignores: "
        + ", ".join(map(repr, found[:_LISTED_MAX])),
        code="MX1060",
        hint=hint,
    )


def _secrets_below(root: Path) -> Iterator[str]:
    """Includes the settings of nested clones, which git could not change if they were masked."""
    start = len(f"{root}/")
    for path in find_files(root, lambda entry: bool(_CANDIDATE.search(entry.path[start:].lower()))):
        name = str(path)[start:]
        with suppress(OSError):
            if name.endswith("/.git") and _GIT_CREDENTIALS.search(_read(path / "config")):
                yield f"{name}/config"
            elif _has_secret(root, name, path.lstat(), masks_keys=True):
                yield name


def _is_settled(root: Path, name: str, settled: Collection[Path]) -> bool:
    """Also skips saved runs, which are hidden anyway, and what jobs wrote in their attempts."""
    paths = (root / one for one in (Path(name), *Path(name).parents[:-1]))
    return any(path in settled or path.name == ATTEMPTS_DIR or is_batch_run(path) for path in paths)


def _wanted(patterns: Sequence[str]) -> IgnoreRules:
    return IgnoreRules(pattern[1:] for pattern in patterns if pattern.startswith("!"))


def _has_secret(root: Path, path: str, status: os.stat_result, *, masks_keys: bool) -> bool:
    """Goes by name for the likes of `api_key.txt`, and by content for `.env` or `server.pem`."""
    if not (stat.S_ISREG(status.st_mode) and 0 < status.st_size <= FILE_BYTES_MAX):
        return False
    name = os.path.basename(path)
    if _IN_SECRET_DIRECTORY.fullmatch(path) or _SECRET_FILE.fullmatch(name):
        return not _read(root / path).startswith((b"#!", b"\x7fELF"))  # As in `bin/get-token`.
    if ENV_FILE_NAME.fullmatch(name):
        data = mask(_read(root / path), {}) if masks_keys else _read(root / path)
        return any(secrets_of_env_file(data)) or bool(SECRET_FORMS.search(_decoded(data)))
    if not _POSSIBLE_SECRET_FILE.fullmatch(name) or ".mypy_cache/" in path:
        return False  # That cache describes modules such as `secrets`.
    data = _read(root / path)
    if masks_keys and (settings := settings_file(root / path)):
        data = mask_settings(data, settings, {})
    text = _decoded(data)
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
            return not _is_tracked(path)
        if os.path.lexists(parent / ".git"):
            break
    return False


def _is_tracked(path: Path) -> bool:
    """Git does not ignore a file in its index, such as `.env.example`, whatever the rules say.

    This reads the index, because running git could run a program that a job has configured.
    """
    top = next((parent for parent in path.parents if os.path.lexists(parent / ".git")), None)
    if top is None:
        return False
    linked = os.fsdecode(_read(top / ".git")).removeprefix("gitdir:").strip()  # As in a worktree.
    name = os.fsencode(path.relative_to(top))
    entry = len(name).to_bytes(2) + name + b"\0"
    return entry in _read(top / (linked or ".git") / "index", _INDEX_BYTES_MAX)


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


def _read(path: Path, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    try:
        return read_regular_file(path, bytes_max) or b""
    except OSError, ValueError:
        return b""
