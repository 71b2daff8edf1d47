"""JSON Schema validation that never retrieves a remote reference."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from kvorum.core.errors import InvalidArgumentError, install_hint, shown


def compile_schema(schema: Mapping[str, Any]) -> Callable[[object], str | None]:
    """Return a function that returns the rule that a value violates, without quoting the value.

    Raises:
        InvalidArgumentError: the schema is invalid or refers to another document.
    """
    try:
        import jsonschema  # noqa: PLC0415  # an extra
        import referencing.exceptions  # noqa: PLC0415  # an extra
        import referencing.jsonschema  # noqa: PLC0415  # an extra
    except ImportError:
        raise InvalidArgumentError(
            "schema validation requires jsonschema", field="schema", hint=install_hint("prompts")
        ) from None

    def resolve_all(resource: Any, resolver: Any) -> None:  # noqa: ANN401  # private types
        for keyword in ("$ref", "$dynamicRef"):
            if isinstance(resource.contents, dict) and keyword in resource.contents:
                resolver.lookup(resource.contents[keyword])
        for child in resource.subresources():
            resolve_all(child, resolver.in_subresource(child))

    registry: Any = referencing.Registry()
    try:
        kind = jsonschema.validators.validator_for(schema, jsonschema.Draft202012Validator)
        kind.check_schema(schema)
        root = referencing.Resource.from_contents(schema, referencing.jsonschema.DRAFT202012)
        resolve_all(root, registry.resolver_with_root(root))
    except (jsonschema.SchemaError, TypeError) as error:
        message = getattr(error, "message", error)
        raise InvalidArgumentError(f"invalid schema: {message}", field="schema") from None
    except referencing.exceptions.Unresolvable as error:
        raise InvalidArgumentError(
            f"unresolvable reference {shown(error.ref)}",
            field="schema",
            hint="remote references are not retrieved; copy the definition into $defs",
        ) from None
    validator = kind(schema, registry=registry, format_checker=kind.FORMAT_CHECKER)

    def violation(value: object) -> str | None:
        error = next(validator.iter_errors(value), None)
        return None if error is None else "/".join(map(str, ("#", *error.absolute_schema_path)))

    return violation
