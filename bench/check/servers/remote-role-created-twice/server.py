import requests

import palm

ROLES = "https://127.0.0.1:8443/roles"


class Provisioner(palm.RegisteredServer):
    @palm.rpc
    def provision(self, name: str) -> None:
        if name not in requests.get(ROLES, timeout=5).json():
            requests.post(ROLES, json={"name": name}, timeout=5).raise_for_status()
