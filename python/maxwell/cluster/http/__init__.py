"""Routes each HTTP request to the node that can serve it. `maxwell.cluster` defines the terms."""
