import django
from django.contrib.auth.signals import user_login_failed
from django.http import HttpRequest

import palm

django.setup()


class Logins(palm.RegisteredServer):
    @palm.rpc
    def record_failure(self, username: str) -> bool:
        """Count a failed login, and return whether the user is now locked out."""
        request = HttpRequest()
        user_login_failed.send(sender=Logins, request=request, credentials={"username": username})
        return request.axes_locked_out
