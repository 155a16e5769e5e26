"""Budgets for the cost of each shape of route, counted in the simulator."""
