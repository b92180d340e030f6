"""The E2B-compatible endpoint: a translator from E2B's protocol to the node API."""
