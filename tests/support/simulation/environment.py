"""Makes this process a reproducible place for simulated nodes, and restores it afterwards."""

import gc
import itertools
import logging
import os
import random
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.engine.core.temp_dirs import SHARED_MEMORY
from maxwell.market.receipts.key import install_key, key_path
from maxwell.node.http.grant_auth import issuer_key

CORE_POWER_MW = 5_000


class _LogPipe(logging.Handler):
    """Stands in for `sys.stderr` and for log handlers, and passes each line to `on_line`."""

    def __init__(self, loop, on_line):
        super().__init__(logging.WARNING)
        self._loop, self._on_line = loop, on_line
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def fileno(self):
        self._loop.call_soon(self._read)  # The caller is about to write.
        return self._writer

    def write(self, text):
        self._on_line(text.rstrip())

    def emit(self, record):
        self._on_line(record.getMessage())

    def _read(self):
        try:
            self._on_line(os.read(self._reader, 1 << 16).decode().rstrip())
        except BlockingIOError:
            return

    def close(self):
        super().close()
        os.close(self._reader)
        os.close(self._writer)


@contextmanager
def isolated(seed, loop, on_log):
    """Yields an empty directory. Meanwhile, the system's entropy is a seeded generator.

    Replacing the entropy here leaves production without a way to weaken its keys and IDs.
    """
    entropy = random.Random(f"entropy {seed}")
    parent = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None  # Syncs are free there.
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sim-", dir=parent)))
        variables = {"MAXWELL_CORE_POWER": f"{CORE_POWER_MW} mW", "PATH": "", "HOME": str(root)}
        log = _LogPipe(loop, on_log)
        stack.callback(log.close)
        for change in (
            patch.dict(os.environ, variables, clear=True),
            patch.object(tempfile, "tempdir", str(root)),
            patch.object(tempfile, "_name_sequence", (f"{n:08}" for n in itertools.count())),
            patch.object(os, "urandom", entropy.randbytes),
            patch.object(random, "_urandom", entropy.randbytes),
            patch.object(sys, "stderr", log),
            patch.multiple(logging.getLogger("maxwell"), handlers=[log], propagate=False),
        ):
            stack.enter_context(change)
        install_key(Ed25519PrivateKey.from_private_bytes(entropy.randbytes(32)), key_path())
        issuer_key.cache_clear()
        stack.callback(issuer_key.cache_clear)
        if gc.isenabled():  # A collection finalizes asynchronous generators at an arbitrary time.
            gc.disable()
            stack.callback(gc.enable)
        yield root
