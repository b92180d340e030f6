"""`--replay`: starts a new run with the replies of an earlier one.

`source` opens and audits that run, and `pairing` matches its rows to the new list. `preparation`
copies the transcripts, `offline` applies a total of zero, and `outcome` compares the results.
"""
