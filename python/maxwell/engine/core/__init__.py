"""The engine's shared state and interfaces: processes, ledger access, clock and journal."""
