"""Runs in a VM: extends a hash chain, printing each step, until its balance exceeds 3 kJ."""

import hashlib
import os
import time
from pathlib import Path

import maxwell_guest

run, step, balance = os.urandom(4).hex(), 0, 0
value = Path("seed").read_bytes()
Path("started").write_text(run)
while balance < 3_000_000_000:
    step += 1
    value = hashlib.sha256(value).digest()
    try:
        balance = maxwell_guest.status()["balance_credits"]
    except (maxwell_guest.GuestError, OSError):
        balance = 0  # A move resets open connections.
    os.write(1, f"{run} {step} {balance}\n".encode())
    time.sleep(0.2)
Path("seed").unlink()
Path("result").write_text(f"{run} {step} {value.hex()}")
