"""Makes Cargo's shared target directory safe to use from this clone.

Cargo decides freshness by modification time, which means nothing across clones. The target
directory therefore records the hash and time of each source that it was last built from. Identical
files get the recorded time, so they are not compiled again. In another clone, all other files get
the current time.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from pathlib import Path


def share(clone: Path, target: Path) -> None:
    """Adjusts the times of the clone's Rust sources if necessary, and records them."""
    # Earlier releases write only `last-clone`, which invalidates the record.
    marker, record = target / "last-clone", target / "last-sources.json"
    last_clone = marker.read_text().strip() if marker.exists() else None
    recorded = json.loads(record.read_text()) if record.exists() else {}
    known = recorded.get(last_clone, {})
    sources: dict[str, tuple[str, int]] = {}
    for path in clone.glob("crates/**/*.rs"):
        name, digest = str(path.relative_to(clone)), hashlib.sha256(path.read_bytes()).hexdigest()
        known_digest, time_ns = known.get(name, (None, 0))
        if digest == known_digest:
            os.utime(path, ns=(time_ns, time_ns))
        elif last_clone != str(clone):
            path.touch()
        sources[name] = (digest, path.stat().st_mtime_ns)
    target.mkdir(parents=True, exist_ok=True)
    for path, text in ((record, json.dumps({str(clone): sources})), (marker, str(clone))):
        partial = path.with_suffix(f".{os.getpid()}")
        partial.write_text(f"{text}\n")
        partial.replace(path)


if __name__ == "__main__":
    share(Path.cwd(), Path(sys.argv[1]))
