"""Supervises and sandboxes Linux process trees. This package does no accounting.

The supervisor itself is a Rust program, `crates/supervisor`. A sandbox's network services
import this package under `python -I -S`, so this file must import nothing.

Each command has its own supervisor. A shared one could not attribute orphans without cgroups, and
its crash would end every job. Supervisors come from a fork server, because forking the engine would
copy its secrets.
"""
