"""Synchronous and asynchronous Python clients for a node's HTTP API."""
