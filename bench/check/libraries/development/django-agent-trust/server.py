import django

import palm

django.setup()

from django.contrib.auth.models import User
from django_agent_trust.models import AgentSettings


class Visits(palm.RegisteredServer):
    @palm.rpc
    def visit(self, username: str) -> None:
        AgentSettings.objects.ensure_for_user(User.objects.get(username=username))
