"""Records requests and replies, for `--transcripts`."""
