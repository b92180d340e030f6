"""Runs batches on private nodes, saves them in run directories, and reads them again."""
