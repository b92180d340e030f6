"""Small helpers that depend on no other Maxwell package except `errors`."""
