"""The seeds that CI runs."""

CI_SEEDS = ("1", "2-8", "9-12", "13-17")
