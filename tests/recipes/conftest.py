from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.recipe_project import RecipeProject


@pytest.fixture(scope="module")
def start_recipe(tmp_path_factory, django_db_setup, django_db_blocker):
    """Starts a `RecipeProject` on a private database. It runs until the module's last test has ended."""
    with ExitStack() as stack:

        def start(recipe, **files):
            database_url = stack.enter_context(private_database(recipe.replace("-", "_")))
            with django_db_blocker.unblock():
                copy_schema(database_url)
            return RecipeProject(recipe, database_url, tmp_path_factory.mktemp(recipe), stack, **files)

        yield start
