"""The `palm` command, with one module per subcommand."""
