"""A program that follows the manual of the previous release keeps working, unless `breaks` lists it."""
