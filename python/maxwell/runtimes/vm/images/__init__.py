"""Root images and boot files."""
