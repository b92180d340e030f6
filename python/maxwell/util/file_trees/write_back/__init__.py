"""Writes a job's changes back to the directory that it received a copy of.

The *baseline* records the versions that the job has seen. Any other version on the host is a
*conflict*: it stays, and the job's entry gets a new name. A *protected* path is never written.
"""
