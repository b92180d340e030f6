"""Replicates ledgers to JetStream, and moves them between nodes."""
