"""Import paths of earlier releases; the code is in `maxwell.audit` and `maxwell.receipts`."""
