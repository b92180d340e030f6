"""`--replay`: starts a new run with the replies of an earlier one.

`source` opens and audits that run. `preparation` matches its rows to the new list and copies the
transcripts, `offline` applies a total of zero, and `outcome` compares the results.
"""
