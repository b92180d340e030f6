"""Lets a job return git history, but no *active* path: one that git runs or reads as settings."""
