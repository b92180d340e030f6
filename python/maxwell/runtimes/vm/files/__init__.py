"""Copies directories into a VM, and copies the changes back.

The agent sends incremental change sets, which the host writes back. These rules protect the
results:

- The guest's `fsync` reaches the host's storage. The agent syncs the disk before each change set,
  so a recovery never returns older files than the host has.
- A change set is complete only once it is on the host's storage. Only then may the disk be deleted.
- An interrupted change set deletes nothing.
- A recovery replaces and deletes files only if the runner knows that the disk is consistent. The
  journal protects only metadata, and neither size nor content shows whether a file is whole.
- After a write error or a restore in a new runner, the agent repeats all changes, because the host
  may lack earlier ones, as in a fresh copy of the upload.
- If the host cannot store a block, the job fails without sending files, which could read as zeros.
  The disk keeps its last consistent state.
"""
