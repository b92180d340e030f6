"""Answers a job's calls from the transcripts of earlier processes, while its requests match.

The program runs again from its start, and its tools rebuild its files and its memory.
`matching` decides which requests are equal, apart from `volatile_text`, `directories` and some
settings. `recorded_replies` finds the reply to each, or explains the difference. `replayer` has the
engine count it, and `streams` restores the form in which the provider sent it.

A provider may have forgotten a reused reply by the time that a later call names it in
`previous_response_id`.
"""
