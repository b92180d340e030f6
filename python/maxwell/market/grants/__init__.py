"""Grants: signed Biscuit tokens that delegate an energy and dollar limit."""
