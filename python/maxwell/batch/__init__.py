"""Batches: many jobs from one submission, such as one for each task of a list."""
