"""Verifies a batch's signed score, and the files and the task list that it covers."""
