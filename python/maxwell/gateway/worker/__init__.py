"""The part of the gateway that runs in worker processes and handles the bytes of each call.

`serving` accepts requests, `parsing` and `protocols` read them, `pricing` bounds and prices them,
and `calls` sends them through `providers` and `http_client`. If a provider declines a call for now,
or a trial is cut, the call gives up its funds and waits again. Only `calls.request_changes` changes
a request, and it records each change for the call's event.

`loops` follows conversations, `transcripts` records them, and `replay` answers from earlier ones.
`caching` serves `--discount cache`, and `objects` checks the owners of stored objects.
"""
