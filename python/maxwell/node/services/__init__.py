"""Request handling in the daemon's event loop: submissions, accounts, grants and restarts.

`node_services` constructs the services, `node_lifecycle` polls them, and `request_dispatcher`
routes requests to them. `submissions` registers a job. When its process exits, `job_exits` ends the
job or continues it as its judge, or through `job_restarts` or `sandbox_keeper`. After a restart of
the node, `node_lifecycle` does. On the private node of `run --sandboxes`, `run_leftovers` ends
sandboxes and single jobs at boot and at shutdown.

A process's `number` is what clients see as its pid. A job with `job.epoch` is an attempt that the
cluster assigned, and one with `home_node` or `home_account` is paid for by another node.
"""
