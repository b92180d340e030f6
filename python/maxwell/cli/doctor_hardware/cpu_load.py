"""A CPU load: one thread on each CPU in the arguments, for as long as standard input has data.

It exits at the end of its input or after `SILENCE_MS` without any, so the load stops when the
process that watches the temperature is killed or stopped.
"""

from __future__ import annotations

import hashlib
import os
import select
import sys
import threading
from contextlib import suppress
from typing import Final

SILENCE_MS: Final = 10_000
_BLOCK_BYTES: Final = 32 << 20
"""Hashing releases the interpreter lock. With this size, hundreds of threads rarely wait for it."""


def _burn(cpu: int, block: bytes) -> None:
    with suppress(OSError):
        os.sched_setaffinity(0, {cpu})
    while True:
        hashlib.sha512(block)


def main() -> None:
    block = bytes(_BLOCK_BYTES)  # Maps the shared zero page, so it causes no memory traffic.
    for cpu in sys.argv[1:]:
        threading.Thread(target=_burn, args=(int(cpu), block), daemon=True).start()
    control = select.poll()
    control.register(0, select.POLLIN)
    while control.poll(SILENCE_MS) and os.read(0, 4_096):
        pass
    os._exit(0)


if __name__ == "__main__":
    main()
