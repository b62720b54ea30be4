from django.contrib.auth.models import User
from django.test import Client

client = Client(headers={"host": "127.0.0.1"})
client.force_login(User.objects.get_or_create(username="operator", is_staff=True, is_superuser=True)[0])
page = client.get("/admin/", secure=True)
assert page.status_code == 200, page
print(page.text)
