"""Deterministic cluster simulator that runs the production controller on a thermal model."""
