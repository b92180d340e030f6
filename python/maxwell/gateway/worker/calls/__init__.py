"""Takes one call from its reservation to its bill.

A call whose worst case does not fit first has its input counted by the provider, and its service
tier fixed. It is refused if fewer than 256 output tokens would remain beside the thinking budget.
A call with an `Idempotency-Key`, `store: true`, hosted tools, fallback models, compaction or a
stored conversation is never a trial; `trial_support` has the providers that get them.

A flex call retries for (1 - urgency) * 240 s, or at most `--model-wait-max`. Once it has fallen
back, new calls use the standard tier for up to 15 minutes.
"""
