"""Background tasks, which are messages stored in a database (the journal). A dispatcher, which runs in a server's
process, reads that server's tasks from the journal and sends them.
"""
