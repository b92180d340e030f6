"""Connects commands and VMs to the model gateway, and bills their calls.

`call_scheduler` commits reservations in groups. In a cluster, one beyond the node's offline share
also waits for replication (`takeover_gate`). A job that ends during a call exits once the reply has
been billed (`last_replies`). A node's engine is not woken for an ordinary settlement unless one of
its calls waits (`gateway.shared.doorbell`). It reads it before any other input, within an epoch.

Model calls and CPU time share one budget, because separate ones would either exceed the intended
total or stop a run while one was partly unused. Payments for calls fund no basic income, which
would let a run spend 1.43 times its budget. Trials exist because reserving less than a request
allows would let the invoice exceed the limit, and lowering its maximum without repeating the call
could change the answer. Prices change only on request, because an automatic update would contact a
third party unasked.

At a rate limit, accounts bid against each other, then an account's root grants, then their jobs. In
the `default` account, root grants and other jobs bid by themselves. Under `--model-power`, a call
is charged its expected energy when it starts, and the difference when it ends.

Remote calls draw on a spending lease, which is replicated before it is used. Each job has its own
part, so that its bill covers its invoice even if the node is lost. A model key's calls are instead
forwarded to one gateway, which must see a whole conversation to limit it.
"""
