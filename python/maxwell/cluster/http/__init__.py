"""HTTP handlers that route each request to the node running the job."""
