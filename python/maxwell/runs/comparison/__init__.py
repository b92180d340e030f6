"""The comparison of several runs, as one batch in which the run is a varied name."""
