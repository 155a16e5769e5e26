from pathlib import Path


def prepare(sim):
    Path("site.env").write_text("REGION=north\nTHEME=dark\n")
