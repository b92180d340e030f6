"""`maxwell audit`: verifies the directory of a run, a batch or a node against its signed records.

The books are checked by `maxwell.market.audit`, and scores by `maxwell.batch.audit`.
"""
