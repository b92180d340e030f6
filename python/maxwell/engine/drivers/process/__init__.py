"""The driver for Linux commands. A command's *tree* is its main process and all descendants."""
