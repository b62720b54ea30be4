"""Registers orders in the shop's admin site, where the outbox also appears."""

from django.contrib import admin

from shop.models import Order

admin.site.register(Order, list_display=["pk", "email", "total", "payment"])
