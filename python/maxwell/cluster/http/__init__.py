"""HTTP handlers that route requests to the node that has the job."""
