"""Operating system details: forks, descriptor limits, the allocator and temporary folders."""
