"""Reads a strict JSON document as a declared message, and turns its faults into the errors of the API."""

from collections.abc import Sequence

from tasks_app.contract.declarations import Fault, Message, value_faults
from tasks_app.contract.decoding import Malformed, decode
from tasks_app.errors import Detail, InvalidArgument, PayloadTooLarge
from tasks_app.wire.strict_json import JsonNode


def read_structure[T](node: JsonNode, declaration: type[T]) -> T:
    """Returns the node as the declared type, without checking its values. Raises InvalidArgument."""
    try:
        return decode(node.raw, declaration, node.path)
    except Malformed as error:
        raise refusal([fault.detail() for fault in error.faults]) from None


def read_message[M: Message](node: JsonNode, declaration: type[M]) -> M:
    message = read_structure(node, declaration)
    if error := error_of(value_faults(message, node.path)):
        raise error
    return message


def error_of(faults: Sequence[Fault]) -> InvalidArgument | PayloadTooLarge | None:
    for fault in faults:
        if fault.is_too_large:
            return PayloadTooLarge(f"{fault.field}: {fault.reason}", details=[fault.detail()])
    return refusal([fault.detail() for fault in faults]) if faults else None


def refusal(faults: Sequence[Detail]) -> InvalidArgument:
    first = faults[0]
    more = f" (and {len(faults) - 1} more)" if len(faults) > 1 else ""
    return InvalidArgument(f"{first['field']}: {first['reason']}{more}", details=faults)
