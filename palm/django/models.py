"""No models. The module exists because Django sends the signals of `migrate` only to apps that have it."""
