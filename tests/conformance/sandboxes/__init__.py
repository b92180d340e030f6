"""Scenarios of E2B's sandboxes, and of the images of tasks."""
