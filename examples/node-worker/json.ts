/** Reads and writes JSON without changing a digit. `JSON.parse` alone would turn 1234567890123456789 into …800. */

declare global {
  interface JSON {
    rawJSON(text: string): object;
  }
}

/** A fraction with more digits than a `number` holds. Its text and its JSON have them all, but arithmetic rounds. */
export class LongDecimal extends Number {
  readonly text: string;

  constructor(text: string) {
    super(text);
    this.text = text;
  }

  override toString(): string {
    return this.text;
  }

  toJSON(): object {
    return JSON.rawJSON(this.text);
  }
}

/** An integer beyond `Number.MAX_SAFE_INTEGER` becomes a `bigint`. */
export function parse(text: string): any {
  return JSON.parse(text, (_, value, context?: { source?: string }) =>
    typeof value === "number" ? exactNumber(value, context!.source!) : value,
  );
}

export function stringify(value: unknown): string {
  return JSON.stringify(value, (_, item) => (typeof item === "bigint" ? JSON.rawJSON(String(item)) : item)) ?? "null";
}

function exactNumber(rounded: number, source: string): number | bigint | LongDecimal {
  if (/^-?\d+$/.test(source)) return Number.isSafeInteger(rounded) ? rounded : BigInt(source);
  return significantDigits(String(rounded)) === significantDigits(source) ? rounded : new LongDecimal(source);
}

function significantDigits(number: string): string {
  return number.replace(/e.*|[-.]/gi, "").replace(/^0+|0+$/g, "");
}
