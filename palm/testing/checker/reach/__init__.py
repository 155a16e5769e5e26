"""Works out which of a function's branches and possible writes its calls have reached."""
