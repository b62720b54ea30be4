"""Converts values to and from the JSON and text that Orbit exchanges.

- A `place` is a value's path in error messages, such as `data.tags[0]`.
- The *text types* are sent as text: UUIDs, dates, times, durations and Decimals.
- An argument or result that was converted to JSON is *wrapped* as `{"$orbit.typed": value}`, so that its receiver
  converts it back.
- A *marked* Decimal is a JSON number with an exponent that no float formatter produces (`19.99E-0`, `1E+0003`). It is
  always decoded as a Decimal, and every other JSON parser reads the same number.
"""
