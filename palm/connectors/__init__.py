"""The built-in sources and sinks of named jobs: files, SQL queries and tables, and Kafka topics."""
