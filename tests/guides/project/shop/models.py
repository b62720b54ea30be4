"""The models that the examples assume."""

from django.db import models


class Order(models.Model):
    email = models.TextField(default="a@example.com")
    total = models.IntegerField(default=50)
    status = models.TextField()
    result_id = models.TextField()
    payment = models.TextField()
    receipt = models.TextField()

    def __str__(self):
        return self.email


class Export(models.Model):
    status = models.TextField(default="processing")
    reason = models.TextField()

    def __str__(self):
        return self.status


class Account(models.Model):
    balance = models.IntegerField(default=0)

    def __str__(self):
        return str(self.balance)


class Withdrawal(models.Model):
    account = models.ForeignKey(Account, on_delete=models.CASCADE)
    cents = models.IntegerField()
    status = models.TextField()

    def __str__(self):
        return self.status
