"""Decides, in the engine, when model calls go to their providers; see `rate_scheduler`.

Failed connections, 500 and 502 are retried only for a provider that answered in the last ten
minutes. A call is given up within five minutes if it may never fit the rate limit, and after one if
the credit may be exhausted. OpenAI, Azure, Bedrock and Cerebras count a request's output maximum
towards their limits. A client that gets a 429 keeps its place if it retries within two minutes.

A job's `--timeout` clock keeps running during a held call if the job has another call in flight, or
uses a tenth of a core. It omits discarded trials, and up to 20 minutes of each flex attempt.
"""
