"""The RPC protocol between the daemon and its HTTP API process."""
