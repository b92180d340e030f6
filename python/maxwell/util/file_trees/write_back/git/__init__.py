"""Lets a job return git history without making git on the host run its code."""
