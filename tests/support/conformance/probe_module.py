"""A module that reports what it was given."""

from __future__ import annotations

PROBE_MODULE = """(module
  (import "wasi_snapshot_preview1" "environ_get" (func $env (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_prestat_dir_name"
    (func $dir (param i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start")
    (drop (call $dir (i32.const 3) (i32.const 1024) (i32.const 64)))
    (i64.store (i32.const 0) (i64.const 0x40_0000_0440))
    (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 8)))
    (drop (call $env (i32.const 16) (i32.const 1152)))
    (i64.store (i32.const 0) (i64.const 0x200_0000_0400))
    (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))
    (if (i32.lt_s (memory.grow (i32.const 2048)) (i32.const 0)) (then unreachable))))"""
"""Prints its first directory, its input and its environment, then asks for 128 MiB."""
