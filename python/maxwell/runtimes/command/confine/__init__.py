"""The bubblewrap sandbox behind `--confine`."""
