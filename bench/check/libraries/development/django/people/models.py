from django.db import models


class Person(models.Model):
    login = models.TextField(unique=True)
    name = models.TextField(default="")
    city = models.TextField(default="")
