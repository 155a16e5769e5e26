"""Operating system details: forks, file descriptor limits, the memory allocator and temporary directories."""
