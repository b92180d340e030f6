"""Runs batches on private nodes, saves them in run directories, and reads them again.

A run's node keeps its state in `node/`, and signs its results in each commit. A resume checks that
signature first. If the command that started the node dies, the node kills the batch and bills the
replies in flight. When the batch ends, `export` writes and signs the plain files. `saved_run` reads
those, or after a kill the databases, and never writes.

Trust rests on the owner's signature, because a seal in the user's state directory would be lost
with a container. The node's socket and token are elsewhere, so that copies never share a node.
"""
