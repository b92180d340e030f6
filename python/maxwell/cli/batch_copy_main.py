"""Entry point of the process in which a node makes a shared copy; see `node.http.batch_copy`.

Usage: `python -m maxwell.cli.batch_copy_main STATE BATCH DIRECTORY [--with-judge]`. It writes a
tar archive to stdout, or else an API error to the file `error` in the directory.
"""

from __future__ import annotations

import sys
import tarfile
from pathlib import Path

import msgspec

from maxwell.batch.runs.share import write_batch_copy
from maxwell.client.sync import connect_sync
from maxwell.errors import MaxwellError
from maxwell.records.api.models import Error


def main() -> int:
    state, name, directory, *flags = sys.argv[1:]
    copy = Path(directory, "copy")
    copy.mkdir()
    try:
        with connect_sync(state, grant="") as node:
            write_batch_copy(node, name, copy, with_judge=bool(flags))
    except MaxwellError as error:
        reported = Error(code=error.code, message=error.message, hint=error.hint)
        Path(directory, "error").write_bytes(msgspec.json.encode(reported))
        return 1
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
        for path in sorted(filter(Path.is_file, copy.rglob("*"))):
            member = tarfile.TarInfo(str(path.relative_to(copy)))  # It names no owner.
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)
    return 0


if __name__ == "__main__":
    sys.exit(main())
