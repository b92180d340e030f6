"""Forks Python commands from a process that has already imported their libraries.

`command` recognizes such commands. `interpreter` is the code of that shared process.
"""
