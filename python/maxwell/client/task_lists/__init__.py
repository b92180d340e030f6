"""Reads task lists from files and Python values.

`reader` is the entry point. `files` chooses a file's format, and `tables`, `json_values`,
`workbooks` and `parquet` turn it into `rows`, as `data_frames` does for pandas and polars.
`text` decodes a file in pieces.
`json_layouts` refuses a table inside one JSON object, and `json_items` makes columns of nested
values. `placeholders` checks how the job uses the columns, and
`judge_columns` how its judge does. `multiplication` applies `--vary`.
"""
