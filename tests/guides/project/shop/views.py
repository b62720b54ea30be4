"""The views of the recipes, which the tests in the testing guide call."""

from shop.tasks import apply_event, export
from tests.guides.examples import define

urlpatterns = []
globals().update(apply_event=apply_event, export=export, has_valid_signature=lambda request: False)
define(globals(), "sequences", "def provider_webhook")
define(globals(), "tags", "def my_jobs")
define(globals(), "workflow-patterns", "def answer_approval")
