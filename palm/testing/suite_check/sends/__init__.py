"""Checks what a replay sends out of its process: mail, tasks, messages, HTTP writes and calls of mocks.

`senders` and `mocks` recognize such calls, and `watcher` notes them. `double_sends` and `early_messages` are the two
rules, and `findings` explains their results.
"""
