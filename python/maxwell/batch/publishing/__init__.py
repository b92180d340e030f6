"""Prepares a run for others to read, as a *shared copy* of its directory or as a page.

Its private *terms*, which are its secrets and its author's paths, are *masked* in all text. The
judge's columns, output and calls are *withheld*, because they would give away the answers.
"""
