"""The long-running node that `maxwell up` starts."""
