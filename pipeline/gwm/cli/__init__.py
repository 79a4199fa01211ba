"""The command line: argument parsing, help, dry runs, status, cluster submission and shell completion."""
