"""Supervises and sandboxes Linux process trees. This package does no accounting.

The supervisor itself is a Rust program, `crates/supervisor`. A sandbox's network services
import this package under `python -I -S`, so this file must import nothing.
"""
