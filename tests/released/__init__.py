"""Programs, commands and files from release 0.1.0 keep working."""
