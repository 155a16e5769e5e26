"""Works out which of a function's possible writes its calls have reached."""
