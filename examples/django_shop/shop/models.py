"""The shop's only model."""

from django.db import models


class Order(models.Model):
    address = models.EmailField()
    item = models.TextField()
