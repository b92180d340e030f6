"""Terminal output and input for the CLI."""
