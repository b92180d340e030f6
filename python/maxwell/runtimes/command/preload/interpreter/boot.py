"""The script of a shared process: `python boot.py ENGINE_FD FORK_SERVER_FD`.

Any version of Python must be able to compile this file, in order to refuse.
"""

import os
import sys

PACKAGE = "_maxwell_preload"
DIRECTORY = os.path.dirname(__file__)
VERSION_MIN = (3, 10)
VERSION_MAX = (3, 15)
"""The newest that is tested. Preloading relies on the internals of `importlib`."""

if __name__ == "__main__":
    is_tested = VERSION_MIN <= sys.version_info[:2] <= VERSION_MAX
    if not (is_tested and sys.implementation.name == "cpython"):
        refusal = b'["refused", "it needs CPython %d.%d to %d.%d"]' % (VERSION_MIN + VERSION_MAX)
        os.write(int(sys.argv[1]), refusal)
        sys.exit(1)
    startup_modules = frozenset(sys.modules)
    if os.path.realpath(sys.path[0]) == os.path.realpath(DIRECTORY):
        del sys.path[0]
    package = sys.modules[PACKAGE] = type(sys)(PACKAGE)
    package.__path__ = [DIRECTORY]
    __import__(PACKAGE + ".server").server.main(startup_modules)
