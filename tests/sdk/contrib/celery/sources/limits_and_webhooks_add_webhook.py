import os
import secrets
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.webhooks.webhooks import Subscription, make
from tasks_app.models import Namespace

subscription = Subscription("shop", os.environ["RECEIVER"], ["SUCCEEDED"], [])
operator = Operator("anna", frozenset([Right.MANAGE_WEBHOOKS.value]))
make(operator, Namespace.objects.get().pk, subscription, key=secrets.token_hex(16))
