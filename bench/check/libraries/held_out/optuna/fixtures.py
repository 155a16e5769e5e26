import optuna


def prepare(sim):
    optuna.storages.RDBStorage("sqlite:///studies.db")  # creates the tables
