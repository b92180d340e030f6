"""Re-exports `maxwell.client.submission` under its released import path."""

from maxwell.client.submission import Terms, fleet_submission, submission

__all__ = ["Terms", "fleet_submission", "submission"]
