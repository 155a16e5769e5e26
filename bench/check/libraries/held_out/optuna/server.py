import optuna

import palm


class Studies(palm.RegisteredServer):
    def __init__(self):
        self.storage = optuna.storages.RDBStorage("sqlite:///studies.db")

    @palm.rpc
    def create(self, name: str) -> str:
        study = optuna.create_study(storage=self.storage, study_name=name, direction="maximize", load_if_exists=True)
        return study.study_name

    @palm.rpc
    def direction(self, name: str) -> str:
        try:
            return optuna.load_study(storage=self.storage, study_name=name).direction.name
        except KeyError:
            return "no such study"
