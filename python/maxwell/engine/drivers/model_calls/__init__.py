"""Connects commands and VMs to the model gateway, and bills their calls.

A call's *steps* are `reserved` and then `settled`, or else `refused`; `step.amount` is its energy
and dollars. `step.purse` names a sub-budget or is 0, and `step.number` is 0 if the call never asked
for funds. `entry.owner` is the job that uses a sandbox, and whose limits apply to its calls.

`call_scheduler` commits reservations in groups. In a cluster, a large one also waits for
replication (`takeover_gate`). A job that ends during a call exits once the reply has been billed
(`last_replies`). The gateway does not wake a node's engine for an ordinary settlement unless a call
waits (`gateway.shared.doorbell`). The engine reads it within an epoch, before any other input.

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
