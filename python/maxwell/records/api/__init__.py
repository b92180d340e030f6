"""Types and file formats shared by the daemon and its clients."""
