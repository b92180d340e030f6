"""Compiles Maxwell's guests from C to WebAssembly with the `ziglang` package.

Usage: `python guests/build.py [--out DIR] [--other-out DIR] [--force | --check] [NAME ...]`

Sample guests ship in the wheel and are written to `python/maxwell/samples`. They are committed so
that installing or trying Maxwell needs no C compiler. `samples.sums` records a hash of each
sample's build inputs, and a test checks that rebuilding produces identical bytes. Guests used only
by tests and benchmarks are written to `build/guests`. The first build on a machine also compiles
the C library (about 30 s).
"""

from __future__ import annotations

import argparse
import hashlib
import importlib.util
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

GUESTS = Path(__file__).resolve().parent
REPOSITORY = GUESTS.parent
SDK = GUESTS / "sdk"
SAMPLES_OUT = REPOSITORY / "python" / "maxwell" / "samples"
OTHERS_OUT = REPOSITORY / "build" / "guests"

SAMPLES = (
    "hello", "scientist", "leech", "imitator", "spin", "hog", "sleeper", "sieve",
    "learner", "copier", "noise", "looper",
    "tidy", "churner", "hoarder", "leaker",
    "thinker", "replayer", "substituter", "researcher",
)  # fmt: skip
"""Guests shipped in the wheel and referenced as `samples:NAME.wasm`."""

FREESTANDING = ("spin",)
"""Guests without a C library: no imports except those of `maxwell.h`."""

OPTIMISED_FOR_SPEED = (
    "sieve", "sha256", "matmul", "churn", "leech", "scientist", "learner",
    "tidy", "churner", "imitator", "researcher",
)  # fmt: skip
"""Guests compiled with -O3 instead of -O2."""

EXPORTS_ALLOCATOR = ("churn", "tidy", "churner", "hoarder", "leaker")
"""Guests that export their allocator so that freed bytes can be metered (docs/design/economy.md).
Other guests are fully stripped, like most modules.
"""

SUMS = "samples.sums"
"""File in the output directory that records a hash of each module's build inputs."""

STACK_BYTES = 65536
"""Shadow stack size. The linker's default of 16 MiB would incur unnecessary memory rent."""

COMPILER_TIMEOUT_S = 600
"""A cold C library build takes about 30 s on two cores; twenty times that is a hang."""

WASM_MAGIC = b"\0asm\x01\0\0\0"


class BuildError(Exception):
    """A guest failed to build. `hint` suggests a fix."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


@dataclass(frozen=True)
class Guest:
    """One guest: its name, its source file and the module it is compiled to."""

    name: str
    source: Path
    output: Path

    def input_hash(self) -> str:
        """Returns a hash of the compiler flags, the source and the SDK headers."""
        found = hashlib.sha256(" ".join(flags(self.name)).encode())
        for path in (self.source, *sorted(SDK.glob("*.h"))):
            found.update(path.read_bytes())
        return found.hexdigest()

    def is_fresh(self) -> bool:
        """Returns whether the module exists and its build inputs are unchanged."""
        return (
            self.output.is_file()
            and read_sums(self.output.parent).get(self.name) == self.input_hash()
        )


def guests(samples_out: Path = SAMPLES_OUT, others_out: Path = OTHERS_OUT) -> list[Guest]:
    """Lists all guests and their output paths, sorted by name."""
    found: list[Guest] = []
    for source in sorted(GUESTS.glob("*.c")):
        out = samples_out if source.stem in SAMPLES else others_out
        found.append(Guest(source.stem, source, out / f"{source.stem}.wasm"))
    missing = set(SAMPLES) - {guest.name for guest in found}
    if missing:
        raise BuildError(f"sample guests without a source: {', '.join(sorted(missing))}")
    return found


def read_sums(directory: Path) -> dict[str, str]:
    """Returns the build-input hashes recorded in a directory, keyed by guest name."""
    path = directory / SUMS
    if not path.is_file():
        return {}
    lines = path.read_text(encoding="utf-8").splitlines()
    return dict(reversed(line.split("  ")) for line in lines)


def write_sum(guest: Guest) -> None:
    """Records the hash of a guest's build inputs."""
    directory = guest.output.parent
    sums = read_sums(directory) | {guest.name: guest.input_hash()}
    text = "".join(f"{value}  {name}\n" for name, value in sorted(sums.items()))
    (directory / SUMS).write_text(text, encoding="utf-8")


def flags(name: str) -> list[str]:
    """Returns the compiler's options for a guest."""
    found = ["-std=gnu11", "-Wall", "-Wextra", "-Werror"]
    found.append("-O3" if name in OPTIMISED_FOR_SPEED else "-O2")
    if name in FREESTANDING:
        found += ["--target=wasm32-freestanding", "-nostdlib", "-Wl,--no-entry"]
    else:
        found.append("--target=wasm32-wasi")
    found.append(f"-Wl,-z,stack-size={STACK_BYTES}")
    if name in EXPORTS_ALLOCATOR:
        found += ["-Wl,--export=free", "-Wl,--export=realloc"]
    return [*found, "-s"]


def compiler_command(guest: Guest, output: Path) -> list[str]:
    """Returns the command line that compiles `guest` to `output`."""
    compiler = [sys.executable, "-m", "ziglang", "cc", *flags(guest.name)]
    return [*compiler, "-I", str(SDK), str(guest.source), "-o", str(output)]


def require_compiler() -> None:
    """Raises `BuildError` with an installation hint if `ziglang` is missing."""
    if importlib.util.find_spec("ziglang") is None:
        raise BuildError(
            f"the C compiler for guests is missing: no module ziglang in {sys.executable}",
            "install it with `python -m pip install ziglang` (about 100 MB, no other dependency)",
        )


def build(guest: Guest) -> None:
    """Compiles one guest and replaces its module atomically.

    Raises:
        BuildError: The compiler failed; the message includes its diagnostics.
    """
    guest.output.parent.mkdir(parents=True, exist_ok=True)
    partial = guest.output.with_name(f".{guest.name}.{os.getpid()}.partial.wasm")
    try:
        # The command contains only constants and repository paths.
        result = subprocess.run(  # noqa: S603
            compiler_command(guest, partial),
            capture_output=True,
            text=True,
            errors="replace",
            timeout=COMPILER_TIMEOUT_S,
            check=False,
        )
        if result.returncode != 0:
            raise BuildError(f"compiling {guest.source} failed\n{result.stderr.strip()}")
        if not partial.is_file() or partial.read_bytes()[:8] != WASM_MAGIC:
            raise BuildError(f"compiling {guest.source} produced no WebAssembly module")
        partial.chmod(0o644)
        partial.replace(guest.output)
        write_sum(guest)
    except subprocess.TimeoutExpired as error:
        raise BuildError(f"compiling {guest.source} took over {COMPILER_TIMEOUT_S} s") from error
    finally:
        partial.unlink(missing_ok=True)


def build_all(chosen: list[Guest], *, force: bool = False) -> int:
    """Builds the stale guests in `chosen` and returns how many were built."""
    stale = [guest for guest in chosen if force or not guest.is_fresh()]
    if stale:
        require_compiler()
    for guest in stale:
        started = time.monotonic()
        build(guest)
        seconds = time.monotonic() - started
        size = guest.output.stat().st_size
        sys.stderr.write(f"guest {guest.name:12} {size:8,} bytes  {seconds:5.1f} s\n")
    return len(stale)


def main(arguments: list[str] | None = None) -> int:
    """Parses the command line and builds; returns the exit code."""
    parser = argparse.ArgumentParser(description="Build the sample and test guests.")
    parser.add_argument("--out", type=Path, default=SAMPLES_OUT, help="sample output directory")
    parser.add_argument(
        "--other-out", type=Path, default=OTHERS_OUT, help="test guest output directory"
    )
    parser.add_argument("--samples-only", action="store_true", help="build only the samples")
    parser.add_argument("--force", action="store_true", help="rebuild up-to-date guests too")
    parser.add_argument(
        "--check", action="store_true", help="exit 1 if any guest is stale, without building"
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="guests to build (default: all)")
    options = parser.parse_args(arguments)
    names: list[str] = options.names
    try:
        known = guests(options.out, options.other_out)
        unknown = sorted(set(names) - {guest.name for guest in known})
        if unknown:
            listed = ", ".join(guest.name for guest in known)
            raise BuildError(f"unknown guest: {', '.join(unknown)}", f"known guests: {listed}")
        chosen = [
            guest
            for guest in known
            if (not names or guest.name in names)
            and (not options.samples_only or guest.name in SAMPLES)
        ]
        if options.check:
            return int(not all(guest.is_fresh() for guest in chosen))
        built = build_all(chosen, force=options.force)
    except BuildError as error:
        sys.stderr.write(f"error: {error}\n")
        if error.hint:
            sys.stderr.write(f"\nhint: {error.hint}\n")
        return 1
    sys.stderr.write(f"guests: {built} built, {len(chosen) - built} up to date\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
