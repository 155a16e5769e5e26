import django

import palm

django.setup()

from catalog.models import Category


class Catalog(palm.RegisteredServer):
    @palm.rpc
    def add_category(self, parent_id: int, name: str) -> int:
        return Category.objects.get(pk=parent_id).add_child(name=name).pk
