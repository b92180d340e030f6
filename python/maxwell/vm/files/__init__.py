"""Copies directories into a VM, and copies the changes back."""
