"""Synchronous and asyncio clients for a node's HTTP API, and the code that builds their requests.

A job's *terms* are its options as keywords, and its `process` is the same as a `[[process]]` table.
`work` is a whole `Submission`. A client is *away* if its node is remote, and so lacks its files.
An `Address` with a `socket` is certainly on this machine. One that `requires_upload` cannot use the
node's paths, because it is remote or holds only a grant and a TCP port.
"""
