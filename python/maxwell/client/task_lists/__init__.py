"""Reads task lists from files and Python values.

`reader` is the entry point. `files` chooses a file's format, and `tables`, `json_values`,
`workbooks` and `parquet` turn it into `rows`, as `data_frames` does for pandas and polars.
`text` decodes a file in pieces.
`json_layouts` refuses a table inside one JSON object, and `json_items` makes columns of nested
values. `placeholders` checks how the job uses the columns, and
`judge_columns` how its judge does. `multiplication` applies `--vary`.

A job *names* a column by its `{placeholder}` or variable. A `Reading` knows which ones it names,
and that settles doubts about a file. For a batch that exists (not `is_new`), many errors are only
warnings, because its list must be read as before. A *place*, such as `tasks.csv:3`, starts errors.

An answer key may be empty, or have several lines for grep, if the judge's command names its
variable. A sheet may have 131,072 XML tags in a row or string, and 524,288 outside them.
An HTTP client multiplies the rows itself, in nested loops with the last varied name innermost, and
the repetitions inside that.
"""
