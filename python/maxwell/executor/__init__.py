"""Supervises and sandboxes Linux process trees. This package does no accounting.

The supervisor imports it under `python -I -S`, so this file must import nothing.
"""
