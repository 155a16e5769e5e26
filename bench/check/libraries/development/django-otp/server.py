import django

import palm

django.setup()

from django.contrib.auth.models import User
from django_otp import match_token


class Login(palm.RegisteredServer):
    @palm.rpc
    def verify(self, username: str, token: str) -> bool:
        return match_token(User.objects.get(username=username), token) is not None
