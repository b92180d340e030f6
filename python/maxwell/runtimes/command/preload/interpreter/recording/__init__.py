"""Runs an import in the shared process, and records what it reads and does.

`importer` runs the import. Each other module watches one kind of input or effect. It either adds
an event to the `Recording`, which a fork repeats, or refuses the import. A `check` event tests that
the task would read the same, and `variables` and `effect` events repeat what the import did.
"""
