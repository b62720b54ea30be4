"""The views of the recipes, which the tests in the testing guide call."""

from tests.guides.examples import define

urlpatterns = []
globals().update(has_valid_signature=lambda request: False)
define(globals(), "results", "def export_status")
define(globals(), "sequences", "def provider_webhook")
define(globals(), "tags", "def my_jobs")
define(globals(), "workflow-patterns", "def answer_approval")
