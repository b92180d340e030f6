"""Reads task lists from files and Python values.

`reader` is the entry point. `files` chooses a file's format, and `tables`, `json_values` and
`workbooks` turn it into `rows`. `placeholders` checks how the job uses the columns.
"""
