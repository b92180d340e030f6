"""Scenarios of batches: their tasks, scores, reports and restarts."""
