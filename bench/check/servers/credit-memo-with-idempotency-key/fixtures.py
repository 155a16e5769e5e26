def prepare(sim):
    sim.redis("redis://127.0.0.1:6379").hset("invoices", "INV-7", "paid")
