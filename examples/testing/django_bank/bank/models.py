"""An account, and the payments that were made from it."""

from django.db import models


class Account(models.Model):
    balance = models.IntegerField()


class Payment(models.Model):
    reference = models.TextField(unique=True)
    amount = models.IntegerField()
