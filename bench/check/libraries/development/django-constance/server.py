import django

import palm

django.setup()

from constance import config


class Site(palm.RegisteredServer):
    @palm.rpc
    def set_banner(self, text: str) -> str:
        config.BANNER = text
        return text
