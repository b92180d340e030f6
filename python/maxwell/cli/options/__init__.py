"""Options and argument parsers shared by subcommands."""
