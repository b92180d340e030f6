"""The daemon's persistent state: database, audit log, uploads, backups and crash recovery."""
