"""Races: many trials of a program share one budget, and the most promising trial runs."""
