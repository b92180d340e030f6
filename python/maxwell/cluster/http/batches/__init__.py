"""Drives portable batches, whose engine hands out task indexes that become rows of jobs here."""
