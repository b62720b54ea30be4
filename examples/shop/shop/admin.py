"""Registers orders and customers in the shop's admin site, where the outbox also appears."""

from django.contrib import admin

from shop.models import Customer, Order

admin.site.register(Order, list_display=["pk", "email", "total", "payment"])
admin.site.register(Customer, list_display=["email", "points"])
