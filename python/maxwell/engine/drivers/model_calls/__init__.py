"""Connects commands and VMs to the model gateway, and bills their calls.

`call_scheduler` commits reservations in groups. In a cluster, one beyond the node's offline share
also waits for replication (`takeover_gate`). A job that ends during a call exits once the reply has
been billed (`last_replies`). A node's engine is not woken for an ordinary settlement unless one of
its calls waits (`gateway.shared.doorbell`). It reads it before any other input, within an epoch.
"""
