"""Reports how a launcher has started Python, instead of running the program.

It then waits for the end of its input, because `uv run --with` deletes its environment on exit.
Any version of Python may run this file, as may the builds that the launcher starts.
"""

import os
import sys

if getattr(sys, "argv", [])[-1:] == ["--maxwell-launcher-probe"]:
    try:
        with open("/proc/self/cmdline", "rb") as _words, open("/proc/self/environ", "rb") as _pairs:
            _program = _words.read().split(b"\0")[0]
            sys.stdout.buffer.write(_program + b"\0" + _pairs.read() + b"\0")
        sys.stdout.flush()
        os.read(0, 1)
    finally:
        os._exit(0)
