"""The server side of a reduction: folds messages into partial results."""
