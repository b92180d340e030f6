"""Forks Python commands from a process that has already imported their libraries.

`command` recognizes such commands. `interpreter` is the code of that shared process.

- No check sees all that native code does on import, so the default shares only the libraries whose
  forks the tests compare with ordinary starts.
- The script's top level is not shared, because its client would keep one task's key.
- Tasks report their imports, because SDKs load many modules only at their first call.
- Python cannot undo a refused import, so the shared process is then replaced by one that first
  tries each import in a child. Doing that from the start would double the usual time.
- A fork has an ordinary supervisor, so metering and cleanup outlive the shared process.
- A launcher such as `uv run` runs once and reports the interpreter that it chose, because a copy of
  its rules would go wrong with each of its releases.
- A fork skips the interpreter's teardown, which would copy all shared pages, unless a file is open
  or an object has a finalizer once the task's own modules have been freed.
"""
