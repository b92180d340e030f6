"""The driver for Linux commands, including billing for their model calls."""
