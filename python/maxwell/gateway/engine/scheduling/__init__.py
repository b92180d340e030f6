"""Decides, in the engine, when model calls go to their providers; see `rate_scheduler`."""
