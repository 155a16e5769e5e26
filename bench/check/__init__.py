"""The accuracy of `palm check`, on servers that were not used to tune its rules."""
