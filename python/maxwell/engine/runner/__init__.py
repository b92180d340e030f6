"""Runs a fleet or a single command to completion: `maxwell run` and its Python API."""
