def prepare(sim):
    sim.redis("redis://cache:6379").hset("invoices", "INV-7", "paid")
