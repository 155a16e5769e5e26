import requests

import palm

ROLES = "https://127.0.0.1:8443/roles"


class Provisioner(palm.RegisteredServer):
    @palm.rpc
    def provision(self, name: str) -> None:
        if name not in requests.get(ROLES, timeout=5).json():
            response = requests.post(ROLES, json={"name": name}, timeout=5)
            if response.status_code != 409:
                response.raise_for_status()
