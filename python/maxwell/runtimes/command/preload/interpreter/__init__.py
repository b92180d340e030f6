"""The code of a shared process, and of the tasks that it forks.

It runs in the job's interpreter, which is Python 3.10 or later and need not have Maxwell. It
therefore uses only the standard library and relative imports.

1. A task reports each library import that it had to run itself (`learning`).
2. The shared process repeats that import (`server`, `recording`). It records what the import reads
   and does, and refuses one that a fork could not reproduce.
3. It hides the imported modules, and forks the next tasks (`forking`, `task`).
4. When a task reaches the import, it checks what was read, repeats what was done, and reveals the
   modules (`shared_imports`). A task that differs imports them again.
"""
