"""Gives an image the package sources that it was built from, without their credentials."""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.apt import stanzas

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_OPTIONS: Final = ("trusted", "check-valid-until")
_PINS: Final = ("etc/apt/preferences", "etc/apt/preferences.d/*")
_GLOBAL_KEYS: Final = ("etc/apt/trusted.gpg", "etc/apt/trusted.gpg.d/*")


def source_files(indexes: Iterable[Mapping[str, str]]) -> dict[str, bytes]:
    """Returns the files that configure `Apt.indexes_of` in an image, by relative path.

    Entries are written anew, so that no comment or unknown option can carry a secret.
    """
    files = _host_files(_PINS)
    entries: list[str] = []
    for index in indexes:
        if not (url := _guest_url(index["site"])):
            continue
        given = _entry_options(index["sourcesentry"])
        options = [f"{name}={given[name]}" for name in _OPTIONS if name in given]
        if keys := _keys(given.get("signed-by", "")):
            options.append("signed-by=" + ",".join(f"/{path}" for path in keys))
        files |= keys or _host_files(_GLOBAL_KEYS)
        words = ["deb", f"[{' '.join(options)}]" if options else "", url]
        words += [index.get("release") or "/", index.get("component", "")]
        entries.append(" ".join(filter(None, words)) + "\n")
    return files | {"etc/apt/sources.list": "".join(dict.fromkeys(entries)).encode()}


def _guest_url(site: str) -> str:
    """Returns a URL without its user and query, or nothing if only the host can read it."""
    if site.startswith("mirror+file:"):  # Cloud images list their mirrors in a file.
        site = Path(site.removeprefix("mirror+file:")).read_text(errors="replace")
    match = re.search(r"^(https?://)(?:[^/\s]*@)?([^\s?#]+)", site, re.MULTILINE)
    return match[1] + match[2] if match else ""


def _entry_options(position: str) -> dict[str, str]:
    """Returns the options at `FILE:NUMBER`, which counts stanzas or lines."""
    path, _, number = position.rpartition(":")
    text = Path(path).read_text(errors="replace")
    if path.endswith(".sources"):
        return stanzas(text)[int(number) - 1]
    match = re.match(r"\s*deb\s+\[(.*?)\]", text.split("\n")[int(number) - 1])
    return dict(re.findall(r"([\w-]+)=(\S+)", match[1])) if match else {}


def _keys(signed_by: str) -> dict[str, bytes]:
    """Returns a file for each public key that a source names or embeds."""
    if "BEGIN PGP" in signed_by:
        keys = [re.sub(r"(?m)^[ \t]+\.?", "", signed_by).encode() + b"\n"]
    else:
        keys = [
            Path(x).read_bytes() for x in re.findall(r"/[^\s,]+", signed_by) if Path(x).exists()
        ]
    files: dict[str, bytes] = {}
    for key in keys:
        suffix = "asc" if b"BEGIN PGP" in key else "gpg"
        files[f"etc/apt/keyrings/{hashlib.sha256(key).hexdigest()[:12]}.{suffix}"] = key
    return files


def _host_files(patterns: Iterable[str]) -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    for path in (path for pattern in patterns for path in Path("/").glob(pattern)):
        with suppress(OSError):  # apt skips such a file too.
            files[str(path.relative_to("/"))] = path.read_bytes()
    return files
