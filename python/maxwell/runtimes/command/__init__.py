"""Supervises and sandboxes Linux process trees. This package does no accounting.

The supervisor itself is a Rust program, `crates/supervisor`. For a standalone command, its parent
is a *watchdog*, which cleans up if it dies. A sandbox has a *signal proxy* outside it, which passes
signals to an *init* inside. A sandbox's network services import this package under `python -I -S`,
so this file must import nothing.

Each command has its own supervisor. A shared one could not attribute orphans without cgroups, and
its crash would end every job. Supervisors come from a fork server, because forking the engine would
copy its secrets.
"""
