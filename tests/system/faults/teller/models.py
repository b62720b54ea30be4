"""Accounts and transfers. No constraint prevents a transfer from being booked twice."""

from django.db import models


class Account(models.Model):
    balance = models.BigIntegerField(default=0)


class Booking(models.Model):
    reference = models.CharField(max_length=32)
    attempt = models.IntegerField()
    payer = models.IntegerField()
    payee = models.IntegerField()
    cents = models.IntegerField()
