"""UDP and in-memory transports for thermal gossip. The simulator has its own."""
