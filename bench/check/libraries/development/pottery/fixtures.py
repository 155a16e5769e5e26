from pottery import RedisList


def prepare(sim):
    RedisList(["overture"], redis=sim.redis("redis://localhost:6379/0"), key="playlist")
