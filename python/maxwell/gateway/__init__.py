"""A local proxy that meters model API calls and enforces a run's budget.

It is divided by process. `engine` holds the funds, `worker` handles the bytes, and neither imports
the other. `shared` has their messages. Only a worker's entry point, `main`, and a cluster's
connection test, `probe`, import `worker`.

A model key's call enters through any node's API process, which tunnels it to the gateway of the
node that holds the grant (`cluster.http.keys`). It uses no spending lease, because one gateway must
see all calls of a conversation to recognize it.
"""
