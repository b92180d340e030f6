"""A provider that records each request and answers as a test tells it to.

`support.provider` behaves like the real providers and keeps an invoice. Use this one for replies
that it does not give, such as a flawed stream:

    with ScriptedProvider() as provider:
        provider.reply("/v1/responses", [b"data: {", None])
        ...
        assert provider.seen[0].json["model"] == ...

A subclass computes its replies in `answer`. The modules of this package are such scripts.
"""

from support.scripted.server import EVENT_STREAM, Reply, ScriptedProvider, Seen

__all__ = ["EVENT_STREAM", "Reply", "ScriptedProvider", "Seen"]
