def prepare(sim):
    (sim.folder / "maintenance.txt").write_text("1")
