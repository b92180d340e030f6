"""Signs the settings that a run keeps outside its node's databases, and checks them for a resume.

A resume executes what it finds in a run directory, which others may have written. So it acts only
on what the user's own key has signed. The node signs its databases itself.
"""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.signed_files import describe_file, files_below
from maxwell.batch.functions.store import FUNCTIONS_DIR
from maxwell.batch.replay.baseline import REPLAY_PATH, replay_digest
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.sandboxes import RunSandboxes
from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.receipts.cose import check_sign1, key_id, read_sign1
from maxwell.market.receipts.key import KEY_FILE, key_path, node_signer, run_signer
from maxwell.records.api.state_dir import CORE_POWER_FILE, default_state_dir
from maxwell.records.batch_run import BatchRunFile
from maxwell.records.run_directory import BATCH_FILE, NODE_DIR
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.market.receipts.cose import Signer

SETTINGS_FILE: Final = f"{NODE_DIR}/settings.cbor"
SIGNED_PATHS: Final = (FUNCTIONS_DIR, CORE_POWER_FILE)
"""The files with the code that a node runs, and the core power that it bills."""


class RunSettings(msgspec.Struct, frozen=True, tag_field="schema", tag="maxwell.run-settings/1"):
    """The payload of `SETTINGS_FILE`, as JSON.

    Attributes:
        history: the text of `history.json`; empty before the first submission.
        files: the SHA-256 of each file in `SIGNED_PATHS`, by its path in `node/`.
        converted_state: for a run of an earlier release, the `state_digest` that was trusted.
        replay_sha256: the `replay_digest` of a run that replays another.
    """

    batch: BatchRunFile
    sandboxes: RunSandboxes | None = None
    history: str = ""
    files: dict[str, str] = {}
    converted_state: str = ""
    replay_sha256: str = ""


def sign_settings(settings: RunSettings) -> bytes:
    """Returns the contents of `SETTINGS_FILE`."""
    return _owner_signer().sign(msgspec.json.encode(settings))


def file_digests(state: Path) -> dict[str, str]:
    """Returns the current value of `RunSettings.files`."""
    digests: dict[str, str] = {}
    with RunFiles(state) as files:
        for path in files_below(state, SIGNED_PATHS):
            digests[path] = describe_file(files, path).digest.hex()
    return digests


def checked_settings(run: Path, file: BatchRunFile) -> RunSettings:
    """Returns a run's settings if this user's key signed them, and `file` and its files match.

    Raises:
        ConfigError: MX1002 otherwise.
    """
    with RunFiles(run) as files:
        data = files.read(SETTINGS_FILE, RECORD_BYTES_MAX) or b""
    public_key = _owner_signer().public_key
    try:
        signed = read_sign1(data, what=SETTINGS_FILE)
        if signed.kid != key_id(public_key):
            raise foreign_run(run)
        check_sign1(signed, public_key, what=SETTINGS_FILE)
        settings = msgspec.json.decode(signed.payload, type=RunSettings)
    except (BadReceipt, ValueError, msgspec.MsgspecError) as error:
        raise changed_run(run, SETTINGS_FILE) from error
    # Each resume may replace the limit of the image cache, which runs nothing.
    if (file.name, file.node_flags, file.is_single) != (
        settings.batch.name,
        settings.batch.node_flags,
        settings.batch.is_single,
    ):
        raise changed_run(run, BATCH_FILE)
    try:
        found = file_digests(run / NODE_DIR)
    except BadReceipt as error:
        raise changed_run(run, f"{NODE_DIR}/{FUNCTIONS_DIR}") from error
    for path, digest in settings.files.items():
        if found.get(path) != digest:
            raise changed_run(run, f"{NODE_DIR}/{path}")
    if settings.replay_sha256 and not _has_replies(run, settings.replay_sha256):
        raise changed_run(run, REPLAY_PATH)
    return settings


def _has_replies(run: Path, sha256: str) -> bool:
    try:
        return replay_digest(run) == sha256
    except BadReceipt:
        return False


def changed_run(run: Path, path: str) -> ConfigError:
    return ConfigError(
        f"cannot continue the run in {run}: {path} has changed since it was signed",
        code="MX1002",
        hint="restore the directory from a copy, or start a new run; `maxwell report --run "
        f"{shlex.quote(str(run))}` still reads this one",
    )


def foreign_run(run: Path) -> ConfigError:
    return ConfigError(
        f"cannot continue the run in {run}: it was signed with another key than {key_path()}",
        code="MX1002",
        hint=f"set MAXWELL_DATA_DIR to a directory with the {KEY_FILE} that started it, or start "
        "a new run; reading this one needs no key",
    )


def _owner_signer() -> Signer:
    """A user without a data directory gets a key beside the node's, so that runs can resume."""
    signer, is_temporary = run_signer()
    if not is_temporary:
        return signer
    directory = default_state_dir().with_name(f"maxwell-key-{os.getuid()}")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if directory.lstat().st_uid != os.getuid():
        raise ConfigError(
            f"{directory} belongs to another user",
            code="MX1601",
            hint="set MAXWELL_DATA_DIR to a writable directory",
        )
    return node_signer(directory / KEY_FILE)
