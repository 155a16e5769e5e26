import django

import palm

django.setup()

from people.models import Person


class People(palm.RegisteredServer):
    @palm.rpc
    def set_name(self, login: str, name: str) -> bool:
        return Person.objects.update_or_create(login=login, defaults={"name": name})[1]

    @palm.rpc
    def set_city(self, login: str, city: str) -> bool:
        return Person.objects.update_or_create(login=login, defaults={"city": city})[1]
