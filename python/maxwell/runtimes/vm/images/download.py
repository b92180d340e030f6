"""Runs one download with skopeo, ends it if it stalls, and tells temporary failures from others.

skopeo has no timeout for a silent response, and older versions do not repeat a copy after a 5xx.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.staging import Notice
from maxwell.runtimes.vm.images.tools import format_output, run_tool

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

SKOPEO: Final = ("skopeo", "--override-os=linux", "--override-arch=amd64", "--tmpdir=.")
_RETRY_AFTER_S_MAX: Final = 6 * 3_600
"""Docker Hub counts pulls over this period."""
_SKOPEO_WAIT_S_MAX: Final = 10
"""skopeo repeats a request a few times itself. A longer wait would hold up other pulls."""
STALL_S: Final = 15
"""A download that is silent for this long has stalled. It exceeds skopeo's own waits."""
SILENCE_S_MAX: Final = 60
"""It is ended after this long. TCP retransmits several times in that period."""
# skopeo reports a response's status and headers only in its log.
_DEBUG: Final = re.compile(r"level=debug ")
_RETRY_AFTER: Final = re.compile(r"Detected 'Retry-After' header \\\"([^\\]*)")
_SLEEP: Final = re.compile(r"Too many requests to .*: sleeping for (\d+)")
_RATE_LIMIT: Final = re.compile(
    r"level=fatal .*(too many requests| toomanyrequests|(status|code|http):? 429\b)", re.IGNORECASE
)
_TEMPORARY: Final = re.compile(
    r"""level=fatal\ .*(
        (status|[Cc]ode|from\ registry):?\ (5\d\d|408)\b
        | Bad\ Gateway | Service\ Unavailable | Gateway\ Timeout  # A proxy's answer to CONNECT.
        | \ EOF\b | connection\ reset | broken\ pipe | server\ closed
        | i/o\ timeout | handshake\ timeout | timed\ out
        | stream\ error | \ http2:
    )""",
    re.VERBOSE,
)


class RateLimitError(Exception):
    """The registry has answered with 429, and asks for a wait of `delay_s` unless that is 0."""

    def __init__(self, delay_s: int) -> None:
        super().__init__()
        self.delay_s: Final = delay_s


class TemporaryError(Exception):
    """The registry or the network has failed in a way that may pass. The message says how."""


def registry_of(reference: str) -> str:
    """Returns the host and port of an image's registry."""
    host, slash, _ = reference.removeprefix("docker://").lstrip("/").partition("/")
    return host if slash and (host == "localhost" or re.search(r"[.:]", host)) else "docker.io"


def download(
    reference: str,
    layout: Path,
    *,
    is_verified: bool,
    progress: Progress,
    on_stall: Callable[[], None],
) -> None:
    """Downloads the manifest and the blobs that `layout` lacks, without converting them.

    `on_stall` is called once nothing has arrived for `STALL_S`. The download may still recover.

    Raises:
        RateLimitError: if skopeo does not wait out a rate limit quickly.
        TemporaryError: after a server's error, a broken connection or `SILENCE_S_MAX`.
        VmError: MX2104 after any other failure.
    """
    watch = _Watch(reference, layout, progress, on_stall)
    argv = [*SKOPEO, "--debug", "copy", "--quiet", "--remove-signatures", "--preserve-digests"]
    argv += [] if is_verified else ["--src-tls-verify=false"]
    argv += [f"docker://{reference}", f"oci:{layout.name}:image"]
    action = f"import {reference}"
    lines = run_tool(
        argv,
        action,
        cwd=layout.parent,
        check=False,
        on_line=watch.on_line,
        on_silence=watch.on_second_without_output,
    )
    if (layout / "index.json").exists():
        return
    messages = [line for line in lines if not _DEBUG.search(line)]
    problem = f"skopeo failed{format_output(messages)}"
    if any(map(_TEMPORARY.search, messages)):
        raise TemporaryError(problem)
    raise VmError(
        f"cannot {action}: {problem}",
        code="MX2104",
        hint="check the name; a private image needs `skopeo login`, and plain HTTP needs "
        "`maxwell image import --insecure`",
    )


def describe_rate_limit(reference: str, delay_s: int) -> Notice:
    return Notice(
        f"waiting {delay_s} s for the registry's rate limit on {reference}",
        f"its image has to wait for the rate limit of {registry_of(reference)}; `skopeo login` "
        "may raise that limit",
    )


def describe_trouble(reference: str, step: str) -> Notice:
    return Notice(
        step,
        f"its image is delayed, because a download from {registry_of(reference)} stalled or "
        "failed; it is tried again a few times",
    )


class _Watch:
    """Follows skopeo's log and its unfinished blobs. Silence is a time in which neither grows.

    It counts seconds instead of reading a clock, so a suspended machine causes no stall.
    """

    def __init__(
        self, reference: str, layout: Path, progress: Progress, on_stall: Callable[[], None]
    ) -> None:
        self._reference = reference
        self._layout = layout
        self._progress = progress
        self._on_stall = on_stall
        self._retry_after_s = 0
        self._sizes: dict[Path, int] = {}
        self._on_activity()

    def _on_activity(self) -> None:
        self._silent_s = 0
        self._step = f"pulling {self._reference}"

    def on_line(self, line: str) -> None:
        self._on_activity()
        if header := _RETRY_AFTER.search(line):
            self._retry_after_s = _parse_retry_after(header[1])
        elif sleep := _SLEEP.search(line):
            if int(sleep[1]) > _SKOPEO_WAIT_S_MAX:
                raise RateLimitError(self._retry_after_s)
            self._step = describe_rate_limit(self._reference, int(sleep[1]))
            self._progress(self._step)
        elif _RATE_LIMIT.search(line):
            raise RateLimitError(self._retry_after_s)

    def on_second_without_output(self) -> None:
        sizes = _unfinished_blobs(self._layout)
        if sizes != self._sizes:
            self._sizes = sizes
            self._on_activity()
        else:
            self._on_silent_second()
        self._progress(self._step)

    def _on_silent_second(self) -> None:
        self._silent_s += 1
        if self._silent_s >= SILENCE_S_MAX:
            raise TemporaryError(f"the registry sent nothing for {SILENCE_S_MAX} s")
        if self._silent_s == STALL_S:
            self._on_stall()
            step = f"pulling {self._reference}, which has stalled"
            self._step = describe_trouble(self._reference, step)
            for path in self._sizes:  # skopeo is also silent while it syncs a blob to a slow disk.
                with suppress(FileNotFoundError), path.open("rb") as file:
                    os.fsync(file.fileno())


def _unfinished_blobs(layout: Path) -> dict[Path, int]:
    """Returns the sizes of the files that skopeo writes beside `blobs`, and later moves there."""
    sizes: dict[Path, int] = {}
    for path in layout.iterdir():
        with suppress(FileNotFoundError):
            if path.is_file():
                sizes[path] = path.stat().st_size
    return sizes


def _parse_retry_after(text: str) -> int:
    """Returns the seconds to wait, or 0 if the header is invalid."""
    with suppress(ValueError, OverflowError):
        if text.isdecimal():
            return min(int(text), _RETRY_AFTER_S_MAX)
        delay_s = round(parsedate_to_datetime(text).timestamp() - time.time())
        return min(max(0, delay_s), _RETRY_AFTER_S_MAX)
    return 0
