"""Runs, proves, verifies and prices model inferences on behalf of modules and commands.

For served models, a node has 2 workers per cell, and at least 4. A call waits up to 5 minutes.
"""
