"""A local proxy that meters model API calls and enforces a run's budget."""
