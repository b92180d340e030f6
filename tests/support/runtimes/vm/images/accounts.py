"""The account files of a sample image."""

from __future__ import annotations

PASSWD = b"root:x:0:0::/root:/bin/sh\n#no:x:9:9\nbad\napp:x:1000:100::/home/app:/bin/sh\n"
GROUP = b"root:x:0:\naudio:x:29:other,app\nvideo:x:44:application\n"
ACCOUNT_FILES = [
    ("etc/passwd", 0o777, "../lib/passwd"),
    ("lib", 0o777, "/usr/lib"),
    ("usr/lib/passwd", 0o644, b"#" * 5_000 + b"\n" + PASSWD),
    ("etc/group", 0o644, GROUP),
]
