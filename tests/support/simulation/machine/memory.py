"""A machine's memory, and its OOM killer."""

MEMORY_BYTES = 8 << 30


def available_bytes(node):
    return MEMORY_BYTES - sum(supervisor.memory_bytes for supervisor in node.supervisors)


def kill_until_it_fits(node):
    """Kills the largest programs, as Linux does."""
    while available_bytes(node) < 0:
        max(node.supervisors, key=lambda supervisor: supervisor.memory_bytes).kill_for_memory()
