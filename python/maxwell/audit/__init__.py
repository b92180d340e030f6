"""`maxwell audit`: verifies a run's or a node's files against their signed receipts."""
