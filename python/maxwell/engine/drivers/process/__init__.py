"""The driver for Linux commands. `model_calls`, beside it, bills their model calls."""
