"""Downloads The Devil's Dictionary (Debian package `dict-devil`) as a sample text corpus.

Usage: `python tools/prepare_text.py [--force]`

Writes 372 KiB of ASCII to `text/devil.txt` in the cache directory (`MAXWELL_CACHE_DIR`, by default
`.cache/maxwell` in the repository). Fleet files reference it as `cache:text/devil.txt`.

Ambrose Bierce's dictionary (1911) is in the public domain, as stated in the package's `copyright`
file and in the preamble that this tool strips. `apt-get` downloads and authenticates the package
without installing it, and this tool verifies the text's SHA-256. It also checks that
`examples/information/devil.txt`, the 32 KiB excerpt that lets examples and tests run offline,
matches the start of the text.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
EXCERPT = REPOSITORY / "examples" / "information" / "devil.txt"
PACKAGE = "dict-devil"
DATA = "usr/share/dictd/devil.dict.dz"
DATA_SHA256 = "703d1225d2fb927653bfd8b00e4e96938e0b630c6023edd26702ac6ed50383f8"
FIRST_ENTRY = b"\nABASEMENT"
DOWNLOAD_TIMEOUT_S = 300


class PrepareError(Exception):
    """A preparation step failed. `hint` suggests a fix."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


def target() -> Path:
    """Returns the output path in the cache directory."""
    override = os.environ.get("MAXWELL_CACHE_DIR", "")
    root = Path(override) if override else REPOSITORY / ".cache" / "maxwell"
    return root / "text" / "devil.txt"


def run(command: list[str], directory: Path) -> None:
    """Runs a command, raising `PrepareError` if it fails or times out."""
    try:
        subprocess.run(
            command,
            cwd=directory,
            check=True,
            capture_output=True,
            text=True,
            timeout=DOWNLOAD_TIMEOUT_S,
        )
    except FileNotFoundError as error:
        raise PrepareError(
            f"command {command[0]!r} not found", "run this tool on a system with apt and dpkg"
        ) from error
    except subprocess.SubprocessError as error:
        details = getattr(error, "stderr", "") or str(error)
        raise PrepareError(
            f"{' '.join(command)} failed: {details.strip()[-200:]}",
            f"use the excerpt in {EXCERPT.relative_to(REPOSITORY)} to work offline",
        ) from error


def fetch(directory: Path) -> bytes:
    """Downloads the package and returns the verified dictionary text.

    Raises:
        PrepareError: The download failed or the hash does not match.
    """
    run(["apt-get", "download", PACKAGE], directory)
    packages = sorted(directory.glob(f"{PACKAGE}_*.deb"))
    if not packages:
        raise PrepareError(f"apt-get did not download {PACKAGE}")
    run(["dpkg-deb", "-x", str(packages[0]), "content"], directory)
    data = gzip.decompress((directory / "content" / DATA).read_bytes())
    digest = hashlib.sha256(data).hexdigest()
    if digest != DATA_SHA256:
        raise PrepareError(
            f"SHA-256 mismatch for {PACKAGE}: expected {DATA_SHA256}, found {digest}",
            "check the new version and its licence, then change DATA_SHA256",
        )
    return data


def prepare(path: Path) -> None:
    """Downloads the text and writes it atomically.

    Raises:
        PrepareError: `fetch` failed, or the text does not start with the repository's excerpt.
    """
    with tempfile.TemporaryDirectory() as directory:
        data = fetch(Path(directory))
    text = data[data.index(FIRST_ENTRY) + 1 :]
    if not text.startswith(EXCERPT.read_bytes()):
        raise PrepareError(f"{EXCERPT} does not match the start of the downloaded text")
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    partial.write_bytes(text)
    partial.replace(path)


def main(arguments: list[str] | None = None) -> int:
    """Prepares the text if needed and returns the exit code."""
    parser = argparse.ArgumentParser(description="Prepares a public-domain text.")
    parser.add_argument(
        "--force", action="store_true", help="Download the text even if it is cached."
    )
    options = parser.parse_args(arguments)
    path = target()
    try:
        if options.force or not path.is_file():
            prepare(path)
    except PrepareError as error:
        sys.stderr.write(f"error: {error}\n")
        if error.hint:
            sys.stderr.write(f"\nhint: {error.hint}\n")
        return 1
    sys.stderr.write(f"text: {path}, {path.stat().st_size:,} bytes\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
