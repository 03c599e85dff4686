// JSON that survives a round trip. The built-in functions round integers above 2^53, turn 1.0 into
// 1 and move keys that look like integers to the front, all of which changes stored values.
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[^\s,:[\]{}]+/g;

// For each parsed container, its keys in their original order, each with its number as written.
const sources = new WeakMap();

// JSON text that `stringify` emits as it is.
export class RawJson {
  constructor(text) {
    this.text = text;
  }
}

export class RepeatedKeyError extends SyntaxError {}

function parseScalar(token) {
  const value = JSON.parse(token);
  return !Number.isSafeInteger(value) && /^-?\d+$/.test(token) ? BigInt(token) : value;
}

// Builds an object or array from [key, value] pairs, in which a value may be a `RawJson` number.
function build(container, entries) {
  const source = new Map();
  for (const [key, member] of entries) {
    const isRaw = member instanceof RawJson;
    const value = isRaw ? parseScalar(member.text) : member;
    // Assigning to the key `__proto__` would drop it.
    const attributes = { value, enumerable: true, writable: true, configurable: true };
    Object.defineProperty(container, key, attributes);
    source.set(key, isRaw ? member : undefined);
  }
  sources.set(container, source);
  return container;
}

// Like JSON.parse, but large integers become BigInts, and a top-level number is a `RawJson`.
// With `uniqueKeys`, it also throws for a repeated key, whose first value would be lost.
export function parse(text, { uniqueKeys = false } = {}) {
  JSON.parse(text); // This reports syntax errors, so the tokens below are known to be valid.
  const tokens = text.match(TOKEN);
  let position = 0;
  const read = () => {
    const token = tokens[position++];
    if (token !== "{" && token !== "[")
      return /^[-\d]/.test(token) ? new RawJson(token) : JSON.parse(token);
    const entries = [];
    while (tokens[position] !== "}" && tokens[position] !== "]")
      entries.push([token === "{" ? read() : entries.length, read()]);
    position++;
    const keys = new Set();
    for (const [key] of uniqueKeys ? entries : []) {
      if (keys.has(key)) throw new RepeatedKeyError(`duplicate key ${JSON.stringify(key)}`);
      keys.add(key);
    }
    return build(token === "{" ? {} : [], entries);
  };
  return read();
}

// Returns `container[key]` for display or sending. A parsed number is returned as it was written.
export function exact(container, key) {
  const raw = sources.get(container)?.get(key);
  return raw && Object.is(parseScalar(raw.text), container[key]) ? raw : container[key];
}

// Like Object.entries, but in the original order and with exact values.
export function exactEntries(object) {
  const keys = new Set([...(sources.get(object)?.keys() ?? []), ...Object.keys(object)]);
  return [...keys]
    .filter((key) => Object.hasOwn(object, key) && object[key] !== undefined)
    .map((key) => [key, exact(object, key)]);
}

export function stringify(value, indent = 0, margin = "\n") {
  if (value instanceof RawJson) return value.text;
  if (typeof value === "bigint") return String(value);
  if (typeof value !== "object" || value === null) return JSON.stringify(value) ?? "null";
  const inner = margin + " ".repeat(indent);
  const isArray = Array.isArray(value);
  const members = isArray
    ? value.map((_, i) => stringify(exact(value, i), indent, inner))
    : exactEntries(value).map(
        ([key, member]) =>
          JSON.stringify(key) + (indent ? ": " : ":") + stringify(member, indent, inner),
      );
  const body =
    indent && members.length ? inner + members.join(`,${inner}`) + margin : members.join(",");
  return isArray ? `[${body}]` : `{${body}}`;
}

const isObject = (value) => value && Object.getPrototypeOf(value) === Object.prototype;
const isSame = (a, b) =>
  a === b || (a !== undefined && b !== undefined && stringify(a) === stringify(b));

// Applies the changes from `base` to `mine` to `theirs`. If both changed a field, `mine` wins.
export function merge(base, mine, theirs) {
  if (isSame(base, mine)) return theirs;
  if (!isObject(mine) || !isObject(theirs)) return mine;
  const [before, ours, others] = [isObject(base) ? base : {}, mine, theirs].map(
    (object) => new Map(exactEntries(object)),
  );
  const entries = [...new Set([...others.keys(), ...ours.keys()])]
    .map((key) => [key, merge(before.get(key), ours.get(key), others.get(key))])
    .filter(([, value]) => value !== undefined);
  return build({}, entries);
}
