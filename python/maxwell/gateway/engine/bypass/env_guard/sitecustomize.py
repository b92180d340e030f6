"""Starts `maxwell_env_guard` in a job's interpreter. Any version of Python may run this file.

`withholding` puts this directory first on `PYTHONPATH`.
"""

import os
import sys

__import__("maxwell_env_guard").install()

_directory = os.path.dirname(__file__)
sys.path[:] = [_entry for _entry in sys.path if _entry != _directory]

# Load the module that this one hides. If there is none, `site` ignores the error as usual.
del sys.modules["sitecustomize"]
__import__("sitecustomize")
