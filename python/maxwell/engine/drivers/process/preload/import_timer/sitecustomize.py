"""Starts `maxwell_import_timer` in a task's interpreter, and removes the traces of that.

`import_hint` puts this directory first on `PYTHONPATH`. Any version of Python may run this file.
"""

import os
import sys

_directory = os.path.dirname(__file__)
_report_path = os.environ.pop("MAXWELL_IMPORT_REPORT", "")
_python_path = os.environ.pop("MAXWELL_IMPORT_PYTHONPATH", None)
if _python_path is None:
    os.environ.pop("PYTHONPATH", None)
else:
    os.environ["PYTHONPATH"] = _python_path

if sys.version_info >= (3, 10):  # noqa: UP036 - the interpreter is the task's
    __import__("maxwell_import_timer").install(_report_path)
    del sys.modules["maxwell_import_timer"]

sys.path.remove(_directory)
sys.path_importer_cache.pop(_directory, None)

# Load the module that this one hides. If there is none, `site` ignores the error as usual.
del sys.modules["sitecustomize"]
__import__("sitecustomize")
