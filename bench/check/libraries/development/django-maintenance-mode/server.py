import django

import palm

django.setup()

from maintenance_mode.core import get_maintenance_mode, set_maintenance_mode


class Maintenance(palm.RegisteredServer):
    @palm.rpc
    def switch(self, on: bool) -> bool:
        set_maintenance_mode(on)
        return on

    @palm.rpc
    def is_on(self) -> bool:
        return get_maintenance_mode()
