"""UDP and in-memory transports for thermal gossip. The simulator uses a separate network."""
