"""Downloads checkpoint files from the Hugging Face Hub into its standard cache."""

from __future__ import annotations

import errno
import io
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from maxwell.errors import ProofError
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.checkpoint_files import check_free_space, quote
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

HUB_PREFIX: Final = "hf:"
_NAME: Final = r"\w(?:[\w.-]{0,94}\w)?"
_COMMIT_DIGITS_MIN: Final = 7
# Captures the repository and revision of `hf:gpt2` or `hf:openai-community/gpt2@refs/pr/1`.
_SOURCE: Final = re.compile(
    rf"hf:((?:{_NAME}/)?{_NAME})(?:@((?:{_NAME}/){{0,4}}{_NAME}))?", re.ASCII
)
_REPORTED_BYTES_MIN: Final = 8 << 20
"""Smaller downloads are not reported."""
_SPACE_HINT: Final = "free some space, or set HF_HUB_CACHE to a directory on another disk"


def pinned_source(repository: str, commit: str) -> str:
    return f"{HUB_PREFIX}{repository}@{commit}"


def selects(name: str, pinned: str) -> bool:
    """Returns whether a name is a pinned source, whose commit it may shorten or omit."""
    if not name.isascii():
        return False
    name, pinned = name.lower(), pinned.lower()
    has_commit = len(name.partition("@")[2]) >= _COMMIT_DIGITS_MIN
    return pinned.startswith(name) if has_commit else name == pinned.partition("@")[0]


class HubFiles:
    """A checkpoint on the Hub. All files come from the commit that supplied config.json.

    A file counts as absent only if the Hub said so, now or earlier. Treating a network failure as
    absence would import a model with a different digest.
    """

    def __init__(self, source: str, progress: Callable[[str], None]) -> None:
        match = _SOURCE.fullmatch(source)
        if match is None or ".." in source or "--" in match[1]:
            raise ProofError(
                f"{quote(source)} is not a valid Hugging Face model name",
                code="MX1742",
                hint="use hf:OWNER/NAME or hf:OWNER/NAME@REVISION, e.g. hf:openai-community/gpt2",
            )
        self._source = source
        self._repository: str = match[1]
        self._revision: str = match[2] or "main"
        self._progress = progress
        self._hub = import_optional("huggingface_hub")
        self._errors = import_optional("huggingface_hub.errors")
        self._metadata: dict[str, Any] = {}
        self._snapshot: Path | None = None
        config = self._download("config.json")
        if config is None:
            raise ProofError(
                f"{source} was not found, or has no config.json",
                code="MX1742",
                hint="check the name; GGUF, ONNX and adapter repositories cannot be imported, "
                "so use the repository of the original model",
            )
        self._snapshot = Path(config).parent
        self._revision = self._snapshot.name

    @property
    def pinned_source(self) -> str:
        """The source, with the commit that its revision resolved to."""
        return pinned_source(self._repository, self._revision)

    def size(self, name: str) -> int | None:
        metadata = self._stat(name)
        return None if metadata is None else metadata.file_size or 0

    def is_local(self, name: str) -> bool:
        metadata = self._stat(name)
        return metadata is not None and metadata.is_cached

    def path(self, name: str) -> Path | None:
        size = self.size(name)
        if size is None:
            return None
        if size >= _REPORTED_BYTES_MIN and not self.is_local(name):
            self._progress(f"Downloading {name} ({format_bytes(size)}) to {self._cache()}")
        path = self._download(name)
        return None if path is None else Path(path)

    def check_download_space(self, names: list[str]) -> None:
        """Raises MX1743 if the files that are not yet cached do not fit in the cache."""
        needed_bytes = sum(self.size(name) or 0 for name in names if not self.is_local(name))
        check_free_space(self._cache(), needed_bytes, "the download", _SPACE_HINT)

    def _cache(self) -> Path:
        return Path(self._hub.constants.HF_HUB_CACHE)

    def _stat(self, name: str) -> Any:  # noqa: ANN401 - the client's DryRunFileInfo, or None
        if name not in self._metadata:
            marker = self._absence_marker(name)
            absent = marker is not None and marker.is_file()
            self._metadata[name] = None if absent else self._download(name, dry_run=True)
        return self._metadata[name]

    def _absence_marker(self, name: str) -> Path | None:
        """Returns the path at which the Hub's cache records that this commit lacks a file."""
        if self._snapshot is None:
            return None
        return self._snapshot.parents[1] / ".no_exist" / self._revision / name

    def _download(self, name: str, *, dry_run: bool = False) -> Any:  # noqa: ANN401
        """Calls the Hub client. Returns None if the file does not exist."""
        try:
            return self._hub.hf_hub_download(
                self._repository,
                name,
                revision=self._revision,
                dry_run=dry_run,
                tqdm_class=_progress_bar_class(name, self._progress),
            )
        except Exception as error:  # includes those of the HTTP and Xet libraries
            failure = self._translate(name, error)
            if failure is not None:
                raise failure from error
        # The client records absence only if the server sends the Hub's own headers, which mirrors
        # omit. The marker lets a later import work offline.
        if marker := self._absence_marker(name):
            with suppress(OSError):
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.touch()
        return None

    def _translate(self, name: str, error: Exception) -> ProofError | None:
        """Converts a client error, or returns None if it means that the file does not exist."""
        chain = list(_causes(error))
        errors, source = self._errors, self._source
        failed: list[Any] = [cause for cause in chain if isinstance(cause, errors.HfHubHTTPError)]
        statuses: list[int] = [cause.response.status_code for cause in failed]
        disk = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.ENOTDIR)
        login = "run `hf auth login` or set HF_TOKEN"

        def caused_by(kind: type[BaseException]) -> bool:
            return any(isinstance(cause, kind) for cause in chain)

        if isinstance(error, OSError) and error.errno in disk:
            message = f"cannot write {name} to {self._cache()}: {error.strerror}"
            return ProofError(message, code="MX1743", hint=_SPACE_HINT)
        if caused_by(errors.GatedRepoError):
            message = f"{source} is gated"
            hint = f"request access at https://huggingface.co/{self._repository}, then {login}"
        elif caused_by(errors.RevisionNotFoundError):
            message = f"{HUB_PREFIX}{self._repository} has no revision {quote(self._revision)}"
            hint = "use a branch, tag or commit hash of the repository"
        elif caused_by(errors.RepositoryNotFoundError):
            message = f"{source} does not exist or is private"
            hint = f"check the name; for a private model, {login}"
        elif 404 in statuses:
            return None
        elif 401 in statuses or 403 in statuses:
            message = f"access to {name} of {source} was denied (HTTP {statuses[0]})"
            hint = f"check the name and any proxy or mirror; for a private model, {login}"
        elif caused_by(errors.OfflineModeIsEnabled):
            message = f"{name} of {source} is not in the cache, and HF_HUB_OFFLINE is set"
            hint = "unset HF_HUB_OFFLINE, or pass a directory that contains the checkpoint"
        else:
            reason = f"HTTP {statuses[0]}" if statuses else quote(str(chain[-1]))
            message = f"cannot download {name} of {source}: {reason}"
            hint = "check the network and try again, or pass a directory with the checkpoint"
        return ProofError(message, code="MX1742", hint=hint)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__


def _progress_bar_class(name: str, progress: Callable[[str], None]) -> type:
    """Returns a `tqdm` subclass that reports each tenth of a download instead of drawing a bar."""
    base: Any = import_optional("tqdm").tqdm
    reported = 0

    def initialize(bar: Any, *args: object, **options: object) -> None:  # noqa: ANN401
        base.__init__(bar, *args, **{**options, "file": io.StringIO()})

    def display(bar: Any, *_args: object, **_options: object) -> None:  # noqa: ANN401
        nonlocal reported
        if (bar.total or 0) >= _REPORTED_BYTES_MIN and 10 * bar.n // bar.total > reported:
            reported = int(10 * bar.n // bar.total)
            progress(f"Downloading {name}: {10 * reported}% of {format_bytes(int(bar.total))}")

    members = {"__init__": initialize, "display": display, "monitor_interval": 0}
    return type("DownloadProgress", (base,), members)
