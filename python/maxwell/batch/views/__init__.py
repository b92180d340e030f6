"""Describes a batch and its tasks as text, tables and plots."""
