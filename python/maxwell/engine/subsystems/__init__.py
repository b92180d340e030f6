"""Optional engine features, called through the hooks in `maxwell.engine.core.hooks`."""
