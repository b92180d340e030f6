"""Entry point of a cell: `python main.py maxwell.engine.cells.main FD NATIVE ROLE`.

The cell ignores SIGINT, because the parent decides when a run ends. It passes the control
descriptor FD to the Rust kernel, which returns when the parent stops it or exits. The native
extension is loaded directly from the file NATIVE, since importing the package would dominate
startup time. The first and last arguments only identify the process in `ps` and `pgrep`.
"""

from __future__ import annotations

import signal
import sys
from importlib.machinery import ExtensionFileLoader, ModuleSpec


def main(arguments: list[str]) -> int:
    """Runs a cell on the inherited control descriptor and returns the exit code."""
    descriptor, path = int(arguments[1]), arguments[2]
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    loader = ExtensionFileLoader("maxwell._native", path)
    native = loader.create_module(ModuleSpec("maxwell._native", loader, origin=path))
    loader.exec_module(native)
    try:
        native.run_cell(descriptor)
    except native.KernelError as error:
        sys.stderr.write(f"cell: {error.args[-1]}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
