"""The drives of a VM: its writable disk, and the image of the directories that it received."""
