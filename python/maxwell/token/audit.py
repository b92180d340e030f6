"""Re-exports `maxwell.audit.run` under its released import path."""

from maxwell.audit.result import Audit, Check, Violation
from maxwell.audit.run import (
    REPORT_BYTES_MAX,
    audit_folder,
    check_summary,
    read_summary_file,
)

__all__ = [
    "REPORT_BYTES_MAX",
    "Audit",
    "Check",
    "Violation",
    "audit_folder",
    "check_summary",
    "read_summary_file",
]
