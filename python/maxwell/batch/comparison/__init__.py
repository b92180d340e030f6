"""Compares groups of tasks by their values, and runs as one batch in which the run is a variant.

Differences among k > 2 groups that are within noise of the best have an error rate of 5 % * 2 / k,
after Benjamini and Yekutieli. A group whose energy is only a model's default estimate has no energy
per solved task.
"""
