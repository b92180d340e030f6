"""Spends its budget on hashes. It is as busy as the honest agent, but has nothing to prove."""

import hashlib

digest = b""
while True:
    digest = hashlib.sha256(digest).digest()
