"""Imports, runs and proves transformer models (`maxwell-model/2`)."""
