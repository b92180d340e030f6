"""Reports the WebAssembly module statistics that admission limits apply to.

Usage: `python tools/inspect_wasm.py MODULE.wasm ...`

Prints one JSON object per module: sizes, function count, largest body, tables, memories, globals,
segments, imports, exports and declared target features. Instructions are not decoded, so even a 70
MB module takes well under a second. Uses only the standard library.
"""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, dataclass, field
from pathlib import Path

SECTIONS = {
    1: "type", 2: "import", 3: "function", 4: "table", 5: "memory", 6: "global", 7: "export",
    8: "start", 9: "element", 10: "code", 11: "data", 12: "data_count", 13: "tag",
}  # fmt: skip

KINDS = ("function", "table", "memory", "global", "tag")


class MalformedModule(Exception):
    """The bytes are not a WebAssembly 1.0 core module."""


@dataclass
class Limits:
    """Limits of one table (elements) or memory (64-KiB pages); `maximum` None is unbounded."""

    minimum: int
    maximum: int | None


@dataclass
class ModuleStats:
    """Statistics for one module. Counts exclude imports unless named otherwise."""

    module: str
    module_bytes: int
    types: int = 0
    functions: int = 0
    functions_imported: int = 0
    globals: int = 0
    tags: int = 0
    exports: int = 0
    code_bytes: int = 0
    body_bytes_max: int = 0
    body_index_max: int = -1
    locals_max: int = 0
    bodies_over_64_kib: int = 0
    data_segments: int = 0
    data_bytes: int = 0
    element_segments: int = 0
    has_start: bool = False
    tables: list[Limits] = field(default_factory=list[Limits])
    memories: list[Limits] = field(default_factory=list[Limits])
    features: list[str] = field(default_factory=list[str])
    imports: list[str] = field(default_factory=list[str])
    results_max: int = 0


class Reader:
    """A cursor that decodes the primitive types of the WebAssembly binary format."""

    def __init__(self, data: memoryview) -> None:
        self.data = data
        self.offset = 0

    def byte(self) -> int:
        """Reads one byte."""
        value = self.data[self.offset]
        self.offset += 1
        return value

    def unsigned(self) -> int:
        """Reads an unsigned LEB128 integer."""
        value = shift = 0
        while True:
            byte = self.byte()
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value
            if shift > 70:
                raise MalformedModule("integer too long")

    def raw(self, length: int) -> memoryview:
        """Reads `length` bytes."""
        if self.offset + length > len(self.data):
            raise MalformedModule("truncated module")
        self.offset += length
        return self.data[self.offset - length : self.offset]

    def name(self) -> str:
        """Reads a name."""
        return bytes(self.raw(self.unsigned())).decode("utf-8", "replace")

    def limits(self) -> Limits:
        """Reads the limits of a table or a memory."""
        flags = self.byte()
        minimum = self.unsigned()
        maximum = self.unsigned() if flags & 1 else None
        if flags & 8:
            self.unsigned()
        return Limits(minimum, maximum)

    def reference_type(self) -> None:
        """Skips a value or reference type."""
        if self.byte() in (0x63, 0x64):
            self.unsigned()


def _import_section(reader: Reader, stats: ModuleStats) -> None:
    for _ in range(reader.unsigned()):
        module, name = reader.name(), reader.name()
        kind = reader.byte()
        stats.imports.append(
            f"{module}.{name}" if kind == 0 else f"{module}.{name} ({KINDS[kind]})"
        )
        if kind == 0:
            reader.unsigned()
            stats.functions_imported += 1
        elif kind == 1:
            reader.reference_type()
            stats.tables.append(reader.limits())
        elif kind == 2:
            stats.memories.append(reader.limits())
        elif kind == 3:
            reader.reference_type()
            reader.byte()
        else:
            reader.byte()
            reader.unsigned()


def _type_section(reader: Reader, stats: ModuleStats) -> None:
    stats.types = reader.unsigned()
    for _ in range(stats.types):
        if reader.byte() != 0x60:
            return  # GC proposal types are counted but not parsed.
        for _parameter in range(reader.unsigned()):
            reader.reference_type()
        results = reader.unsigned()
        stats.results_max = max(stats.results_max, results)
        for _result in range(results):
            reader.reference_type()


def _code_section(reader: Reader, stats: ModuleStats) -> None:
    for index in range(reader.unsigned()):
        size = reader.unsigned()
        stats.code_bytes += size
        stats.bodies_over_64_kib += size > 65536
        if size > stats.body_bytes_max:
            stats.body_bytes_max, stats.body_index_max = size, index
        end = reader.offset + size
        declared = 0
        for _ in range(reader.unsigned()):
            declared += reader.unsigned()
            reader.reference_type()
        stats.locals_max = max(stats.locals_max, declared)
        reader.offset = end


def _data_section(reader: Reader, stats: ModuleStats) -> None:
    stats.data_segments = reader.unsigned()
    stats.data_bytes = len(reader.data) - reader.offset


def _table_section(reader: Reader, stats: ModuleStats) -> None:
    for _ in range(reader.unsigned()):
        if reader.data[reader.offset] == 0x40:
            return  # Tables with an initializer are not parsed.
        reader.reference_type()
        stats.tables.append(reader.limits())


def _custom_section(reader: Reader, stats: ModuleStats) -> None:
    if reader.name() == "target_features":
        for _ in range(reader.unsigned()):
            sign = chr(reader.byte())
            stats.features.append(sign + reader.name())


def inspect(data: bytes, name: str = "") -> ModuleStats:
    """Collects statistics for the module in `data`.

    Raises:
        MalformedModule: `data` is truncated or is not a core module.
    """
    if data[:8] != b"\0asm\x01\0\0\0":
        raise MalformedModule("not a WebAssembly core module")
    stats = ModuleStats(module=name, module_bytes=len(data))
    reader = Reader(memoryview(data))
    reader.offset = 8
    readers = {"type": _type_section, "import": _import_section, "table": _table_section,
               "code": _code_section, "data": _data_section}  # fmt: skip
    try:
        while reader.offset < len(data):
            identifier = reader.byte()
            section = Reader(reader.raw(reader.unsigned()))
            kind = SECTIONS.get(identifier, "custom")
            if identifier == 0:
                _custom_section(section, stats)
            elif kind in readers:
                readers[kind](section, stats)
            elif kind == "memory":
                stats.memories += [section.limits() for _ in range(section.unsigned())]
            elif kind == "function":
                stats.functions = section.unsigned()
            elif kind == "global":
                stats.globals = section.unsigned()
            elif kind == "export":
                stats.exports = section.unsigned()
            elif kind == "element":
                stats.element_segments = section.unsigned()
            elif kind == "tag":
                stats.tags = section.unsigned()
            elif kind == "start":
                stats.has_start = True
    except IndexError as error:
        raise MalformedModule("truncated module") from error
    return stats


def main(arguments: list[str] | None = None) -> int:
    """Prints statistics for each module; returns 1 if any is malformed."""
    paths = sys.argv[1:] if arguments is None else arguments
    if not paths:
        sys.stderr.write("usage: inspect_wasm.py MODULE.wasm ...\n")
        return 2
    bad = 0
    for path in paths:
        try:
            stats = inspect(Path(path).read_bytes(), Path(path).name)
        except (MalformedModule, OSError) as error:
            sys.stderr.write(f"error: {path}: {error}\n")
            bad = 1
            continue
        sys.stdout.write(json.dumps(asdict(stats)) + "\n")
    return bad


if __name__ == "__main__":
    sys.exit(main())
