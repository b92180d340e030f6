"""Builds guests that run scripted file operations in their first preopen."""

from __future__ import annotations

from support.guests import wasm

WASI = '(import "wasi_snapshot_preview1"'
HEAD = f"""
  {WASI} "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  {WASI} "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  {WASI} "fd_close" (func $close (param i32) (result i32)))
  {WASI} "path_unlink_file" (func $unlink (param i32 i32 i32) (result i32)))
  {WASI} "path_remove_directory" (func $rmdir (param i32 i32 i32) (result i32)))
  {WASI} "path_create_directory" (func $mkdir (param i32 i32 i32) (result i32)))
  {WASI} "path_rename" (func $rename (param i32 i32 i32 i32 i32 i32) (result i32)))
  {WASI} "path_symlink" (func $symlink (param i32 i32 i32 i32 i32) (result i32)))
  {WASI} "proc_exit" (func $exit (param i32)))
  (import "maxwell" "sleep" (func $sleep (param i64) (result i32)))
  (memory (export "memory") 2)
  (func $check (param i32) (if (local.get 0) (then (call $exit (local.get 0)))))
"""
CREATE, TRUNCATE, APPEND = 1, 8, 1


class _StringPool:
    """Allocates strings in guest memory, starting at offset 1024."""

    def __init__(self) -> None:
        self.data = ""
        self._next = 1024

    def put(self, text: str) -> str:
        """Stores `text` and returns WAT instructions that push its address and length."""
        content = text.encode()
        at, self._next = self._next, self._next + len(content)
        escaped = "".join(f"\\{byte:02x}" for byte in content)
        self.data += f'(data (i32.const {at}) "{escaped}")'
        return f"(i32.const {at}) (i32.const {len(content)})"


def file_guest(*steps: tuple[str, ...]) -> bytes:
    """Builds a guest that runs steps such as `("write", "a/b", "text")`.

    The guest exits with the errno of the first step that fails. Steps are: write PATH TEXT, append
    PATH TEXT, unlink PATH, rmdir PATH, mkdir PATH, rename FROM TO, symlink TARGET PATH, sleep
    MILLISECONDS, spin (loop forever) and trap.
    """
    texts = _StringPool()
    code = "".join(_step(texts, *step) for step in steps)
    return wasm(f'(module {HEAD} {texts.data} (func (export "_start") {code}))')


def _step(texts: _StringPool, operation: str, *arguments: str) -> str:
    if operation == "sleep":
        return f"(drop (call $sleep (i64.const {int(arguments[0]) * 1_000_000})))"
    if operation == "spin":
        return "(loop $on (br $on))"
    if operation == "trap":
        return "unreachable"
    if operation in {"write", "append"}:
        path, text = (texts.put(argument) for argument in arguments)
        at, length = text[1:-1].split(") (")
        oflags, fdflags = (CREATE | TRUNCATE, 0) if operation == "write" else (CREATE, APPEND)
        rights = "(i64.const 0x1fffffff) (i64.const 0x1fffffff)"
        return f"""
          (call $check (call $open (i32.const 3) (i32.const 0) {path} (i32.const {oflags}) {rights}
            (i32.const {fdflags}) (i32.const 0)))
          (i32.store (i32.const 8) ({at})) (i32.store (i32.const 12) ({length}))
          (call $check
            (call $write (i32.load (i32.const 0)) (i32.const 8) (i32.const 1) (i32.const 16)))
          (call $check (call $close (i32.load (i32.const 0))))"""
    first, *others = (texts.put(argument) for argument in arguments)
    if operation == "symlink":
        return f"(call $check (call $symlink {first} (i32.const 3) {others[0]}))"
    more = "".join(f" (i32.const 3) {other}" for other in others)
    return f"(call $check (call ${operation} (i32.const 3) {first}{more}))"
