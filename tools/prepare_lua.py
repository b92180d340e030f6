"""Builds Lua 5.4 for `make bench`, as a Wasm module and as a native 32-bit executable.

Usage: `python tools/prepare_lua.py [--archive FILE]`. `make lua` calls it when needed.

Unless an archive is given, the upstream sources are downloaded from Debian or lua.org. They are
always verified by hash. Two programs are written to `build/lua`: `lua.wasm`, which exports its
allocator, and `lua32`, which uses `benches/erasure/counting_allocator.c`. So that they do identical
work, both use the same hash seed and abort on script errors (WASI has no `setjmp`).
"""

from __future__ import annotations

import argparse
import hashlib
import io
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
OUT = REPOSITORY / "build" / "lua"
HERE = REPOSITORY / "benches" / "erasure"

URLS = (
    "https://deb.debian.org/debian/pool/main/l/lua5.4/lua5.4_5.4.4.orig.tar.gz",
    "https://www.lua.org/ftp/lua-5.4.4.tar.gz",
)
"""Mirrors of the same source archive."""
SHA256 = "164c7849653b80ae67bec4b7473b884bf5cc8d2dca05653475ec2ed27b9ebf61"
ARCHIVE_BYTES_MAX = 4 << 20
DOWNLOAD_TIMEOUT_S = 60
COMPILER_TIMEOUT_S = 900

SOURCES = (
    "lapi", "lauxlib", "lbaselib", "lcode", "lcorolib", "lctype", "ldebug", "ldo", "ldump", "lfunc",
    "lgc", "llex", "lmathlib", "lmem", "lobject", "lopcodes", "lparser", "lstate", "lstring",
    "lstrlib", "ltable", "ltablib", "ltm", "lundump", "lvm", "lzio",
)  # fmt: skip

FLAGS = (
    "-O2",
    "-std=gnu11",
    "-DLUAI_THROW(L,c)=abort()",
    "-DLUAI_TRY(L,c,a)=if(1){a}",
    "-Dluai_jmpbuf=int",
    "-Dl_signalT=int",
    "-Dluai_makeseed(L)=42u",
    "-Dl_randomizePivot()=0",
)
WASM_FLAGS = (
    "--target=wasm32-wasi",
    "-s",
    "-Wl,-z,stack-size=262144",
    "-Wl,--export=free",
    "-Wl,--export=realloc",
)
# Match WebAssembly's struct layout by aligning 8-byte values to 8 bytes.
NATIVE_FLAGS = (
    "--target=x86-linux-musl",
    "-malign-double",
    "-static",
    "-Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=free",
)


def download(urls: tuple[str, ...]) -> bytes:
    """Downloads from the first URL that works.

    Raises:
        OSError: All URLs failed; the message lists each error.
    """
    failed: list[str] = []
    for url in urls:
        try:
            with urllib.request.urlopen(url, timeout=DOWNLOAD_TIMEOUT_S) as reply:  # noqa: S310
                return reply.read(ARCHIVE_BYTES_MAX)
        except OSError as error:
            failed.append(f"{url}: {error}")
    raise OSError(f"failed to download the Lua sources: {'; '.join(failed)}")


def sources(archive: Path | None) -> bytes:
    """Reads or downloads the source archive and verifies its hash.

    Raises:
        OSError: The archive cannot be read or downloaded.
        ValueError: The hash does not match.
    """
    data = download(URLS) if archive is None else archive.read_bytes()
    found = hashlib.sha256(data).hexdigest()
    if found != SHA256:
        raise ValueError(f"SHA-256 mismatch for Lua 5.4.4: expected {SHA256}, found {found}")
    return data


def build(directory: Path, flags: tuple[str, ...], extra: tuple[Path, ...], output: Path) -> None:
    """Compiles Lua with the host program and `extra`."""
    files = [HERE / "lua_host.c", *extra, *(directory / f"{name}.c" for name in SOURCES)]
    command = [sys.executable, "-m", "ziglang", "cc", *FLAGS, *flags, "-I", str(directory)]
    command += [*map(str, files), "-lm", "-o", str(output)]
    subprocess.run(command, check=True, timeout=COMPILER_TIMEOUT_S)


def main(arguments: list[str] | None = None) -> int:
    """Downloads and compiles; returns the exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--archive", type=Path, help="Local source archive to use instead of downloading."
    )
    options = parser.parse_args(arguments)
    try:
        data = sources(options.archive)
    except (OSError, ValueError) as error:
        sys.stderr.write(f"error: {error}\n\nhint: pass a local archive with --archive FILE\n")
        return 1
    OUT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            archive.extractall(directory)  # noqa: S202 - its digest has been verified
        root = Path(directory) / "lua-5.4.4" / "src"
        # Including WASI's setjmp.h is a compile error. It is unused, so stub it out.
        (root / "setjmp.h").write_text("")
        build(root, WASM_FLAGS, (), OUT / "lua.wasm")
        build(root, NATIVE_FLAGS, (HERE / "counting_allocator.c",), OUT / "lua32")
    sys.stderr.write(f"Built Lua in {OUT}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
