"""Sends HTTP requests for Wasm workloads (`maxwell.request`) if an allowlist permits them."""
