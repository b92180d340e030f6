"""The Python API of batches with a private node: `maxwell.run_batch` and `maxwell.open_run`."""
