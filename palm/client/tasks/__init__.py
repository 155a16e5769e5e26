"""Background tasks: messages that wait in the journal until a dispatcher in their server's process sends them."""
