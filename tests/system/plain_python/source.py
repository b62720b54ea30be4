"""Writes a scenario's program as Python. Both runs execute this text, and a finding prints it.

Each effect has a *label*, which consists of its statement's name and the rows of the loops around it.
"""

from dataclasses import dataclass, field, replace
from itertools import count
from typing import NamedTuple

from tests.system.plain_python import scenarios as nodes

SHARED_LABEL = "same"


@dataclass
class Program:
    text: str = ""
    features: set[str] = field(default_factory=set)
    signals: dict[str, str] = field(default_factory=dict)  # when each arrives, by its statement's name


class _Place(NamedTuple):
    rows: tuple[str, ...] = ()  # the variables of the loops
    error: str | None = None  # the variable of the exception that is being handled
    in_step: bool = False
    in_once_step: bool = False


def program_of(scenario):
    writer = _Writer(scenario)
    lines = writer.function("workflow", "context", writer.block(scenario.body, _Place()))
    if any("bank." in line for line in lines):
        writer.program.features.add("lazy import")
        lines = ["lazy import tests.system.plain_python.bank as bank", "", *lines]
    return replace(writer.program, text="\n".join(lines))


def _indented(lines):
    return [f"    {line}" for line in lines or ["pass"]]


def _text(*parts):
    text = " ".join(parts)
    return f'f"{text}"' if "{" in text else f'"{text}"'


def _label(name, place):
    return _text(name, *(f"{{{row}}}" for row in place.rows))


class _Writer:
    """Has a method for each kind of statement. It writes nothing where the manual forbids the statement."""

    def __init__(self, scenario):
        self.program = Program()
        self._library = scenario.library
        self._is_async = scenario.is_async
        self._await = "await " if scenario.is_async else ""
        self._numbers = count(1)

    def function(self, name, parameters, body):
        return [f"{'async ' if self._is_async else ''}def {name}({parameters}):", *_indented(body)]

    def block(self, statements, place):
        lines = []
        for statement in statements:
            lines += getattr(self, f"_{type(statement).__name__.lower()}")(statement, place)
        return lines

    def _name(self, kind):
        return f"{kind}{next(self._numbers)}"

    def _uses(self, feature):
        self.program.features.add(feature)

    def _step(self, step: nodes.Step, place):
        name = self._name("step")
        label = _label(name, place)
        options = []
        is_once = step.once and not place.in_once_step
        if is_once:
            self._uses("once")
            options.append("once=True, refused=(Exception,)")
        if step.retry and not place.in_once_step:
            self._uses("step retry")
            options.append("retry=2")
        context = f"context.using({', '.join(options)})" if options else "context"
        work, arguments = "world.work", label
        if step.failure:
            self._uses(step.failure)
            work, arguments = f"world.{step.failure}", f'{label}, "{step.error}"'

        # A step that has succeeded never runs again, so it cannot name the error that a later attempt handles.
        inside = place._replace(in_step=True, in_once_step=is_once or place.in_once_step, error=None)
        body = self.block(step.body, inside)
        if not body:
            return [f"{self._await}{context}.step({label}, {work}, {arguments})"]
        self._uses("step body")
        function = self.function(name, "", [*body, f"{work}({arguments})"])
        return [*function, f"{self._await}{context}.step({label}, {name})"]

    def _work(self, work: nodes.Work, place):
        if not place.in_step:
            return self._step(nodes.Step(), place)
        return [f"world.work({_label(self._name('work'), place)})"]

    def _enqueue(self, call: nodes.Enqueue, place):
        self._uses("enqueue")
        parts = [self._name("mail")]
        if call.is_shared:
            self._uses("equal calls")
            parts = [SHARED_LABEL]
        rows = place.rows
        for_tenant = call.for_tenant and rows and self._library == "django"
        if for_tenant:
            *rows, tenant = rows
        parts += [f"{{{row}}}" for row in rows]
        if call.names_error and place.error:
            self._uses("error as argument")
            parts.append(f"{{name_of({place.error})}}")
        arguments = _text(*parts)
        if call.varies:
            self._uses("varying argument")
            arguments += ", world.now()"
        line = self._call("send", arguments)
        if not for_tenant:
            return [line]
        self._uses("tenants")
        return [f"with use_tenant({tenant}):", *_indented([line])]

    def _call(self, task, arguments):
        if self._library == "celery":
            return f"{task}.delay({arguments})"
        method = "enqueue" if self._library == "django" else "delay"
        return f"await {task}.a{method}({arguments})" if self._is_async else f"{task}.{method}({arguments})"

    def _remind(self, remind: nodes.Remind, place):
        if not place.in_step or self._library != "django":
            return []
        self._uses("reminder")
        function = "await aschedule_reminder" if self._is_async else "schedule_reminder"
        return [f"{function}({_label(self._name('reminder'), place)})"]

    def _reindex(self, reindex: nodes.Reindex, place):
        if not place.in_step or self._library == "celery":
            return []
        self._uses("debounce")
        label = _label(self._name("page"), place)
        return [f"world.edit({label})", self._call("reindex", label)]

    def _sleep(self, sleep: nodes.Sleep, place):
        if place.in_once_step:
            return []
        self._uses("sleep")
        return [f"{self._await}context.sleep({_label(self._name('sleep'), place)}, HOUR)"]

    def _pause(self, pause: nodes.Pause, place):
        self._uses("pause")
        return [f"{self._await}world.{'apause' if self._is_async else 'pause'}()"]

    def _wait(self, wait: nodes.Wait, place):
        if place.in_once_step:
            return self.block(wait.body, place)
        self._uses("signal")
        name = self._name("signal")
        self.program.signals[name] = wait.arrives
        timeout = ", timeout=HOUR, default=None" if wait.arrives == "never" else ""
        call = f"{self._await}context.wait_for({_label(name, place)}{timeout})"
        comment = f"  # arrives {wait.arrives}"
        body = self.block(wait.body, place)
        return [f"if {call}:{comment}", *_indented(body)] if body else [call + comment]

    def _publish(self, publish: nodes.Publish, place):
        self._uses("publish")
        method = "await context.apublish" if self._is_async else "context.publish"
        return [f"{method}(child, [{_label(self._name('child'), place)}])"]

    def _children(self, children: nodes.Children, place):
        if place.in_once_step:
            return []
        labels = [_label(self._name("child"), place) for _ in range(children.count)]
        if children.fails:
            self._uses("failing child")
            labels[0] = _label(self._name("bad_child"), place)
        described = ", ".join(f"context.child(child, [{label}])" for label in labels)
        if children.is_forgotten:
            self._uses("forgotten children")
            return [f"{self._name('forgotten')} = [{described}]"]
        self._uses("children")
        results = f"[{', '.join(labels)}]"
        if not children.gathered_in_step:
            return [f"assert {self._await}context.gather([{described}]) == {results}"]
        self._uses("step body")
        name, variable = self._name("step"), self._name("children")
        return [
            f"{variable} = [{described}]",
            *self.function(name, "", [f"return {self._await}context.gather({variable})"]),
            f"assert {self._await}context.step({_label(name, place)}, {name}) == {results}",
        ]

    def _loop(self, loop: nodes.Loop, place):
        name = self._name("rows")
        label = _label(name, place)
        arguments = ", ".join([label, *(f'"{version}"' for version in loop.versions)])
        rows = f"world.read({arguments})"
        if loop.is_saved:
            self._uses("saved data")
            rows = f"{self._await}context.step({label}, world.read, {arguments})"
        elif len(loop.versions) > 1:
            self._uses("changing data")
        if loop.is_condition:
            self._uses("condition")
            return [f'if "a" in {rows}:', *_indented(self.block(loop.body, place))]
        self._uses("loop")
        row = name.replace("rows", "row")
        return [f"for {row} in {rows}:", *_indented(self.block(loop.body, place._replace(rows=(*place.rows, row))))]

    def _try(self, statement: nodes.Try, place):
        body = self.block(statement.body, place)
        clauses = []
        if statement.catches:
            self._uses("except")
            clauses += self._clause(statement.catches, statement.handler, place, statement.raises_again)
            if statement.catches != "Exception" and statement.fallback:
                clauses += self._clause("Exception", statement.fallback, place, raises_again=False)
        if cleanup := self.block(statement.cleanup, place):
            self._uses("finally")
            clauses += ["finally:", *_indented(cleanup)]
        return ["try:", *_indented(body), *clauses] if clauses else body

    def _clause(self, kind, statements, place, raises_again):
        error = self._name("error")
        lines = self.block(statements, place._replace(error=error))
        if raises_again:
            self._uses("raise")
            lines.append("raise")
        binding = f" as {error}" if any(f"({error})" in line for line in lines) else ""
        return [f"except {kind}{binding}:", *_indented(lines)]

    def _branches(self, branches: nodes.Branches, place):
        names = [self._name("branch"), self._name("branch")]
        # A branch may outlive the `except` clause, which deletes its variable, or the iteration of a loop.
        parameters = ", ".join(f"{row}={row}" for row in place.rows)
        lines = []
        for name, block in zip(names, (branches.first, branches.second), strict=True):
            lines += self.function(name, parameters, self.block(block, place._replace(error=None)))
        way = branches.way if self._is_async else "threads"
        self._uses(way)
        calls = [f"{name}()" for name in names]
        if way == "threads":
            return [*lines, f"in_threads({', '.join(names)})"]
        if way == "TaskGroup":
            starts = [f"group.create_task({call})" for call in calls]
            return [*lines, "async with asyncio.TaskGroup() as group:", *_indented(starts)]
        option = ["return_exceptions=True"] if way == "return_exceptions" else []
        return [*lines, f"await asyncio.gather({', '.join(calls + option)})"]
