"""Request handling in the daemon's event loop: submissions, accounts, grants and restarts."""
