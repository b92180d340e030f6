"""Downloads images from registries with skopeo, and keeps their layers for later imports."""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.file_trees.archive.directory_walk import remove_tree
from maxwell.vm.images.staging import Notice, locked, subdirectory, taking_turn
from maxwell.vm.images.tools import format_output, run_tool
from maxwell.vm.storage import file_digest

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.vm.spec import Progress

SKOPEO: Final = ("skopeo", "--override-os=linux", "--override-arch=amd64", "--tmpdir=.")
_BACKOFF_S_MAX: Final = 600
_RETRY_AFTER_S_MAX: Final = 6 * 3_600
"""Docker Hub counts pulls over this period."""
_SKOPEO_WAIT_S_MAX: Final = 10
"""skopeo repeats a request a few times itself. A longer wait would hold up other pulls."""
_DIGEST: Final = re.compile(r"sha256:([0-9a-f]{64})")
# skopeo reports a response's status and headers only in its log.
_DEBUG: Final = re.compile(r"level=debug ")
_RETRY_AFTER: Final = re.compile(r"Detected 'Retry-After' header \\\"([^\\]*)")
_SLEEP: Final = re.compile(r"Too many requests to .*: sleeping for (\d+)")
_RATE_LIMIT: Final = re.compile(
    r"level=fatal .*(too many requests| toomanyrequests|(status|code|http):? 429\b)", re.IGNORECASE
)


class _RateLimitError(Exception):
    """The registry has answered with 429, and asks for a wait of `delay_s` unless that is 0."""

    def __init__(self, delay_s: int) -> None:
        super().__init__()
        self.delay_s: Final = delay_s


class _Descriptor(msgspec.Struct):
    digest: str


class _Index(msgspec.Struct):
    manifests: tuple[_Descriptor]


def registry_of(reference: str) -> str:
    """Returns the host and port of an image's registry."""
    host, slash, _ = reference.removeprefix("docker://").lstrip("/").partition("/")
    return host if slash and (host == "localhost" or re.search(r"[.:]", host)) else "docker.io"


def pull(reference: str, target: Path, *, is_verified: bool, progress: Progress) -> str:
    """Creates `target` in skopeo's `dir` format, and returns the digest of the image's manifest.

    A rate limit is waited out. `progress` is called about every second, and may raise.

    Raises:
        VmError: MX2104 if the download fails.
    """
    layout, backoff_s = target.with_name("download"), 15
    lock_name = f"downloads-{registry_of(reference)}"
    while True:
        try:
            # Only the manifest reveals the layers that images share, so downloads take turns.
            with taking_turn(lock_name, lambda: progress("waiting for another download")):
                progress(f"pulling {reference}")
                _offer_blobs(layout)
                try:
                    _copy(reference, layout, is_verified=is_verified, progress=progress)
                    if digest := _export(layout, target):
                        return digest
                finally:
                    _keep_blobs(layout)
        except _RateLimitError as error:
            delay_s = error.delay_s or backoff_s
            backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
            for _ in range(delay_s):
                progress(_describe_wait(reference, delay_s))
                time.sleep(1)


def _copy(reference: str, layout: Path, *, is_verified: bool, progress: Progress) -> None:
    """Downloads the manifest and the blobs that `layout` lacks, without converting them."""
    retry_after_s, step = 0, f"pulling {reference}"

    def watch(line: str) -> None:
        nonlocal retry_after_s, step
        step = f"pulling {reference}"
        if header := _RETRY_AFTER.search(line):
            retry_after_s = _parse_retry_after(header[1])
        elif sleep := _SLEEP.search(line):
            if int(sleep[1]) > _SKOPEO_WAIT_S_MAX:
                raise _RateLimitError(retry_after_s)
            step = _describe_wait(reference, int(sleep[1]))
            progress(step)
        elif _RATE_LIMIT.search(line):
            raise _RateLimitError(retry_after_s)

    argv = [*SKOPEO, "--debug", "copy", "--quiet", "--remove-signatures", "--preserve-digests"]
    argv += [] if is_verified else ["--src-tls-verify=false"]
    argv += [f"docker://{reference}", f"oci:{layout.name}:image"]
    action = f"import {reference}"
    lines = run_tool(
        argv,
        action,
        cwd=layout.parent,
        check=False,
        on_line=watch,
        on_silence=lambda: progress(step),
    )
    if not (layout / "index.json").exists():
        output = format_output([line for line in lines if not _DEBUG.search(line)])
        raise VmError(
            f"cannot {action}: skopeo failed{output}",
            code="MX2104",
            hint="check the name; a private image needs `skopeo login`, and plain HTTP needs "
            "`maxwell image import --insecure`",
        )


def _parse_retry_after(text: str) -> int:
    """Returns the seconds to wait, or 0 if the header is invalid."""
    with suppress(ValueError, OverflowError):
        if text.isdecimal():
            return min(int(text), _RETRY_AFTER_S_MAX)
        delay_s = round(parsedate_to_datetime(text).timestamp() - time.time())
        return min(max(0, delay_s), _RETRY_AFTER_S_MAX)
    return 0


def _describe_wait(reference: str, delay_s: int) -> Notice:
    return Notice(
        f"waiting {delay_s} s for the registry's rate limit on {reference}",
        f"its image has to wait for the rate limit of {registry_of(reference)}; `skopeo login` "
        "may raise that limit",
    )


def _export(layout: Path, target: Path) -> str | None:
    """Links the image into `target` and returns its digest, or deletes a corrupt cached blob."""
    blobs = layout / "blobs" / "sha256"
    (entry,) = msgspec.json.decode((layout / "index.json").read_bytes(), type=_Index).manifests
    manifest = blobs / entry.digest.removeprefix("sha256:")
    names = set(_DIGEST.findall(manifest.read_text(errors="replace")))
    used = [blobs / name for name in names if (blobs / name).exists()]
    for blob in used:
        if file_digest(blob) != f"sha256:{blob.name}":
            blob.unlink()
            with locked("layers"):
                (_cache_directory() / blob.name).unlink(missing_ok=True)
            return None
    target.mkdir()
    manifest.rename(target / "manifest.json")
    for blob in used:
        os.utime(blob)
        os.link(blob, target / blob.name)
    return entry.digest


def _offer_blobs(layout: Path) -> None:
    """Links the cached blobs into a new layout, where their eviction does not affect them."""
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    with locked("layers"):
        for blob in _cache_directory().iterdir():
            os.link(blob, blobs / blob.name)


def _keep_blobs(layout: Path) -> None:
    """Caches the blobs that were used or completed since the layout was made, and deletes it."""
    start_ns = (layout / "blobs").stat().st_mtime_ns
    with locked("layers"):
        directory = _cache_directory()
        for blob in (layout / "blobs" / "sha256").iterdir():
            if blob.stat().st_mtime_ns >= start_ns:
                blob.replace(directory / blob.name)
    remove_tree(layout)


def _cache_directory() -> Path:
    subdirectory("layers")
    return subdirectory("layers/downloads")
