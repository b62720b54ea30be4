"""A Django project with `NODE` that is written from the files of a recipe."""

from contextlib import ExitStack
from email import message_from_bytes
from email.message import Message
from email.policy import default as default_policy
from pathlib import Path

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, project_on
from tests.support.server import ROOT
from tests.support.waiting import eventually


def recipe_files(recipe: str) -> dict[str, str]:
    """Return the code of a folder in `examples/recipes`, by the file's path in a project."""
    folder = ROOT / "examples/recipes" / recipe
    paths = [*folder.rglob("*.py"), *folder.rglob("*.html")]
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


class RecipeProject:
    """Runs a recipe with a real `manage.py orbit` and a real web server.

    `before` and `after` map file names to code that surrounds the recipe's own. They supply what the recipe takes
    from the reader's project, such as models, and may shrink a constant. The app is called `shop`, and the
    project includes `shop.views.urlpatterns`.
    """

    def __init__(self, recipe, database_url, folder: Path, stack: ExitStack, before=None, after=None):
        self.folder, self._stack, self._starts = folder, stack, 0
        self.project = project_on(database_url, folder, stack)
        self._append({"settings.py": program_source(__file__, "recipe_project_settings"), "shop/__init__.py": ""})
        for files in (before or {}, recipe_files(recipe), after or {}):
            self._append(files)
        (folder / "web.py").write_text(program_source(__file__, "recipe_project_web"))
        self.project.manage("migrate", "--run-syncdb")
        self.instance = self.start_instance()
        # Evaluates an expression in the web process. See `recipe_project_web.py` for the names that it can use.
        self.web = self.project.web(no_proxy="127.0.0.1")
        self.url = f"http://127.0.0.1:{self.web('server.server_port')}"

    def _append(self, files):
        for name, code in files.items():
            path = self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a") as file:
                file.write(code + "\n")

    def start_instance(self):
        self._starts += 1
        instance = self.project.start(f"orbit-{self._starts}")
        self._stack.callback(instance.process.wait, SECONDS)
        self._stack.callback(instance.process.terminate)
        instance.wait_until_ready()
        return instance

    def stop_instance(self):
        self.instance.process.terminate()
        self.instance.process.wait(SECONDS)

    def deploy(self):
        """Stop the instance as a deploy does, and start the next one."""
        self.stop_instance()
        self.instance = self.start_instance()

    def wait_until(self, condition, seconds=60):
        """Wait for a function, or for an expression in the web process, to be true. Return its value."""
        check = (lambda: self.web(condition)) if isinstance(condition, str) else condition
        return eventually(check, seconds, describe=self.instance.output)

    def mails(self) -> list[Message]:
        """Return the mails that the project has sent so far, in no particular order."""
        texts = [
            text
            for path in self.folder.glob("mail/*")
            for text in path.read_bytes().split(b"\n" + b"-" * 79 + b"\n")[:-1]
        ]
        return [message_from_bytes(text, policy=default_policy) for text in texts]
