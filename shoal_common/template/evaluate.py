"""Evaluator for parsed Go templates. No I/O."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, assert_never

from shoal_common.template.functions import GO_FUNCTIONS, Function, check_arg_count
from shoal_common.template.printing import format_default, type_name
from shoal_common.template.syntax import (
    Branch,
    Command,
    Field,
    FunctionName,
    Include,
    Jump,
    Literal,
    Node,
    Operand,
    Output,
    Pipeline,
    TemplateError,
    Text,
    Variable,
    parse_template,
)
from shoal_common.template.values import NO_VALUE, Struct

MissingKeyHandler = Callable[[Mapping[str, Any], str, str], Any]
"""Called with the mapping, the missing key and the source expression. Returns a value or raises
TemplateError.
"""


class _LoopControl(Exception):
    """Raised by `break` and `continue` to unwind to the enclosing `range`."""

    def __init__(self, keyword: str) -> None:
        super().__init__(keyword)
        self.keyword = keyword


def reject_missing_key(mapping: Mapping[str, Any], name: str, expression: str) -> Any:
    """Raise TemplateError, as Go does for an unknown struct field."""
    raise TemplateError(
        f"<{expression}>: can't evaluate field {name}; available fields: {', '.join(sorted(mapping))}"
    )


def allow_missing_key(mapping: Mapping[str, Any], name: str, expression: str) -> Any:
    """Return NO_VALUE, as Go does for a missing map key. Unknown struct fields are still errors."""
    if isinstance(mapping, Struct):
        return reject_missing_key(mapping, name, expression)
    return NO_VALUE


class StepBudget:
    """The remaining cost for one or more templates. Every 64 characters produced count as one step."""

    def __init__(self, steps: int) -> None:
        self.steps = steps


class GoTemplate:
    """A parsed Go template. `on_missing` handles references to missing keys and fields."""

    def __init__(
        self,
        source: str,
        *,
        functions: Mapping[str, Function] = GO_FUNCTIONS,
        on_missing: MissingKeyHandler = allow_missing_key,
    ) -> None:
        self._parsed = parse_template(source, function_names=functions)
        self._functions, self._on_missing = functions, on_missing

    def render(self, dot: Any, *, budget: StepBudget | None = None) -> str:
        """Execute the template with `dot` as its data. Raises TemplateError."""
        evaluator = _Evaluator(self._functions, self._on_missing, self._parsed.templates, budget)
        try:
            evaluator.eval_nodes(self._parsed.nodes, dot, {"$": dot})
        except RecursionError:
            raise TemplateError("exceeded maximum nesting depth") from None
        except _LoopControl as jump:
            raise TemplateError(f"{{{{{jump.keyword}}}}} outside {{{{range}}}}") from None
        return "".join(evaluator.output)


_Scope = dict[str, Any]


class _Evaluator:
    """State of one template execution: the output and the remaining step budget."""

    def __init__(
        self,
        functions: Mapping[str, Function],
        on_missing: MissingKeyHandler,
        templates: Mapping[str, Sequence[Node]],
        budget: StepBudget | None,
    ) -> None:
        self.output: list[str] = []
        self._functions, self._on_missing, self._templates, self._budget = (
            functions,
            on_missing,
            templates,
            budget,
        )

    def eval_nodes(self, nodes: Iterable[Node], dot: Any, scope: _Scope) -> None:
        for node in nodes:
            self._eval_node(node, dot, scope)

    def _consume_budget(self, amount: int) -> None:
        if self._budget is not None:
            self._budget.steps -= amount
            if self._budget.steps < 0:
                raise TemplateError("exceeded the evaluation step limit")

    def _emit(self, chunk: str) -> None:
        self._consume_budget(len(chunk) // 64)
        self.output.append(chunk)

    def _eval_node(self, node: Node, dot: Any, scope: _Scope) -> None:
        self._consume_budget(1)
        match node:
            case Text():
                self._emit(node.text)
            case Output(pipeline=pipeline):
                value = self._eval_pipeline(pipeline, dot, scope)
                # As in Go, an action that sets a variable prints nothing.
                if pipeline.variables:
                    _declare(pipeline, (value,), scope)
                else:
                    self._emit(format_default(value))
            case Branch(keyword="range"):
                self._eval_range(node, dot, scope)
            case Branch():
                self._eval_branch(node, dot, scope)
            case Jump(keyword=keyword):
                raise _LoopControl(keyword)
            case Include(name=name, pipeline=argument):
                if name not in self._templates:
                    raise TemplateError(f'template "{name}" not defined')
                if argument is None:
                    inner = NO_VALUE
                else:
                    inner = self._eval_pipeline(argument, dot, scope)
                # As in Go, an included template does not inherit its caller's variables.
                self.eval_nodes(self._templates[name], inner, {"$": inner})
            case _:
                assert_never(node)

    def _eval_branch(self, node: Branch, dot: Any, scope: _Scope) -> None:
        value = self._eval_pipeline(node.pipeline, dot, scope)
        inner = _BlockScope(scope)
        # Variables declared in the condition are also visible in the else branch.
        _declare(node.pipeline, (value,), inner)
        if not value:
            self.eval_nodes(node.else_body, dot, inner)
        elif node.keyword == "with":
            self.eval_nodes(node.body, value, inner)
        else:
            self.eval_nodes(node.body, dot, inner)

    def _eval_range(self, node: Branch, dot: Any, scope: _Scope) -> None:
        value = self._eval_pipeline(node.pipeline, dot, scope)
        if not value:
            self.eval_nodes(node.else_body, dot, _BlockScope(scope))
            return
        has_key = len(node.pipeline.variables) == 2
        for key, item in _range_items(value):
            self._consume_budget(1)
            inner = _BlockScope(scope)
            _declare(node.pipeline, (key, item) if has_key else (item,), inner)
            try:
                self.eval_nodes(node.body, item, inner)
            except _LoopControl as jump:
                if jump.keyword == "break":
                    return

    def _eval_pipeline(self, pipeline: Pipeline, dot: Any, scope: _Scope) -> Any:
        value: Any = None
        for stage, command in enumerate(pipeline.commands):
            value = self._eval_command(command, dot, scope, piped=(value,) if stage else ())
        return value

    def _eval_command(self, command: Command, dot: Any, scope: _Scope, *, piped: tuple[Any, ...]) -> Any:
        """Evaluate a command. `piped` holds the previous stage's result, which becomes the last argument."""
        self._consume_budget(1)
        head, *rest = command.operands
        if isinstance(head, FunctionName):
            if head.name in {"and", "or"}:
                return self._eval_short_circuit(head.name, rest, dot, scope, piped)
            return self._call_function(
                head.name, [*(self._eval_operand(operand, dot, scope) for operand in rest), *piped]
            )
        value = self._eval_operand(head, dot, scope)
        arguments = [*(self._eval_operand(operand, dot, scope) for operand in rest), *piped]
        # Method call, such as `{{.Label "com.example.team"}}`.
        if callable(value):
            return value(*arguments)
        if arguments:
            raise TemplateError(f"can't give argument to non-function {_format_operand(head)}")
        if isinstance(head, Literal) and value is None:
            raise TemplateError("nil is not a command")
        return value

    def _eval_short_circuit(
        self, name: str, operands: Sequence[Operand], dot: Any, scope: _Scope, piped: tuple[Any, ...]
    ) -> Any:
        """Evaluate `and` or `or` lazily, because later operands may refer to missing fields."""
        value: Any = None
        for operand in operands:
            value = self._eval_operand(operand, dot, scope)
            if bool(value) is (name == "or"):
                return value
        if piped:
            return piped[0]
        if not operands:
            return self._call_function(name, [])  # raises the argument count error
        return value

    def _call_function(self, name: str, arguments: Sequence[Any]) -> Any:
        function = self._functions[name]
        problem = check_arg_count(name, function.min_args, function.max_args, len(arguments))
        if problem:
            raise TemplateError(problem)
        try:
            value = function.call(*arguments)
        except (TypeError, ValueError, LookupError) as error:
            raise TemplateError(f"error calling {name}: {error}") from error
        if isinstance(value, str | list):
            self._consume_budget(len(value) // 64)
        return value

    def _eval_operand(self, operand: Operand, dot: Any, scope: _Scope) -> Any:
        match operand:
            case Literal(value=value):
                return value
            case Variable(name=name):
                return scope[name]
            case Pipeline():
                return self._eval_pipeline(operand, dot, scope)
            case FunctionName(name=name):
                return self._call_function(name, [])
            case Field(base=base, path=path, source=expression):
                value = dot if base is None else self._eval_operand(base, dot, scope)
                for name in path:
                    value = self._eval_field(value, name, expression)
                return value
            case _:
                assert_never(operand)

    def _eval_field(self, value: Any, name: str, expression: str) -> Any:
        if isinstance(value, Mapping):
            if name in value:
                return value[name]
            return self._on_missing(value, name, expression)
        if value is None or value is NO_VALUE:
            raise TemplateError(f"<{expression}>: nil pointer evaluating {name}")
        raise TemplateError(f"<{expression}>: can't evaluate field {name} in type {type_name(value)}")


class _BlockScope(dict[str, Any]):
    """Variable scope of a block. Lookups and assignments fall through to the enclosing scopes."""

    def __init__(self, outer: _Scope) -> None:
        super().__init__()
        self._outer = outer

    def __missing__(self, name: str) -> Any:
        return self._outer[name]

    def assign(self, name: str, value: Any) -> None:
        """Assign to a variable in the scope that declares it."""
        if name in self:
            self[name] = value
        elif isinstance(self._outer, _BlockScope):
            self._outer.assign(name, value)
        else:
            self._outer[name] = value


def _declare(pipeline: Pipeline, values: Sequence[Any], scope: _Scope) -> None:
    for name, value in zip(pipeline.variables, values, strict=False):
        if pipeline.is_assignment and isinstance(scope, _BlockScope):
            scope.assign(name, value)
        else:
            scope[name] = value


def _range_items(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, Mapping) and not isinstance(value, Struct):
        # Go iterates over maps in key order.
        return sorted(value.items())
    if isinstance(value, Sequence) and not isinstance(value, str):
        return enumerate(value)
    # Go 1.22 and later can range over an integer.
    if isinstance(value, int) and not isinstance(value, bool):
        return ((number, number) for number in range(value))
    raise TemplateError(f"range can't iterate over {format_default(value)[:80]}")


def _format_operand(operand: Operand) -> str:
    """Format an operand for an error message."""
    if isinstance(operand, Field):
        return operand.source
    if isinstance(operand, Literal):
        return format_default(operand.value)
    return str(operand)
