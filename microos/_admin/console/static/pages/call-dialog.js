// The dialog that calls an endpoint, with a form generated from the JSON Schema of its parameters.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { useCluster, useScope } from "../context.js";
import { formatJson, formatMs, formatValue } from "../format.js";
import { html } from "../html.js";
import { exact, parse, RawJson, RepeatedKeyError } from "../json.js";
import { ConfirmName, Dialog, ErrorMessage, Select } from "../widgets.js";

const DEPTH_MAX = 32;
const FIELDS_MAX = 500;

// Follows references, and takes the first type of an optional value.
function resolve(schema, definitions, depth = 0) {
  const { $ref, anyOf, ...rest } = schema;
  const target = $ref
    ? definitions[$ref.split("/").pop()]
    : anyOf?.find(({ type }) => type !== "null");
  if (!target || depth > DEPTH_MAX) return schema;
  return {
    ...rest,
    ...resolve(target, definitions, depth + 1),
    ...("default" in schema && { default: exact(schema, "default") }),
  };
}

const propertiesOf = (schema, definitions) =>
  Object.entries(schema.properties).map(([name, raw]) => [name, resolve(raw, definitions)]);

// A record that contains itself, or that no longer fits into the form, starts as null and is
// entered as JSON. Expanding it would overflow the stack or freeze the page.
function defaultOf(schema, definitions, outer = [], form = { fields: 0 }) {
  if (schema.default !== undefined) return exact(schema, "default");
  if (!schema.properties) {
    return schema.enum?.[0] ?? { boolean: false, array: [], object: {} }[schema.type] ?? "";
  }
  const isTooLarge = outer.length > DEPTH_MAX || form.fields > FIELDS_MAX;
  if (isTooLarge || outer.includes(schema.properties)) return null;
  form.fields += Object.keys(schema.properties).length;
  return Object.fromEntries(
    propertiesOf(schema, definitions).map(([name, property]) => [
      name,
      defaultOf(property, definitions, [...outer, schema.properties], form),
    ]),
  );
}

// Invalid JSON is sent as a string, so that the service rejects it with a useful message. JSON
// with a repeated key is sent as it was typed, so that the API refuses it by name.
function parseInput(type, text) {
  if (type === "string") return text;
  try {
    return parse(text, { uniqueKeys: true });
  } catch (error) {
    return error instanceof RepeatedKeyError ? new RawJson(text) : text;
  }
}

function JsonInput({ type, value, invalid, onChange }) {
  const [text, setText] = useState(() => formatValue(value));
  const onInput = (event) => {
    setText(event.target.value);
    onChange(parseInput(type, event.target.value));
  };
  return html`
    <input
      class="mono"
      spellcheck=${false}
      autocomplete="off"
      aria-invalid=${invalid}
      value=${text}
      onInput=${onInput}
    />
  `;
}

function hintFor({ type = "JSON", minimum, maximum }, required) {
  const hints = [type];
  if (minimum != null) {
    hints.push(maximum == null ? `at least ${minimum}` : `${minimum} to ${maximum}`);
  }
  if (!required) hints.push("optional");
  return hints.join(", ");
}

function Field({ name, schema, required, value, error, onChange }) {
  if (schema.type === "boolean") {
    return html`
      <label class="row">
        <input
          type="checkbox"
          checked=${Boolean(value)}
          onChange=${(event) => onChange(event.target.checked)}
        />
        ${name}
      </label>
    `;
  }
  const invalid = Boolean(error);
  const options = schema.enum?.map((option) => [option, option]);
  const control = options
    ? html`
        <${Select} aria-invalid=${invalid} ...${{ options, value, onChange }} />
      `
    : html`
        <${JsonInput} type=${schema.type} ...${{ invalid, value, onChange }} />
      `;
  return html`
    <label class="f">
      <span>
        ${name}${" "}
        <span class="dim">${hintFor(schema, required)}</span>
      </span>
      ${control}
      ${
        error &&
        html`
          <span class="error">${error.message}</span>
        `
      }
    </label>
  `;
}

function Fields({ schema, definitions, value, errors, prefix = "", onChange }) {
  return propertiesOf(schema, definitions).map(([name, property]) => {
    const path = prefix + name;
    const field = {
      schema: property,
      value: value[name],
      onChange: (next) => onChange({ ...value, [name]: next }),
    };
    if (property.properties && value[name]?.constructor === Object) {
      return html`
        <fieldset key=${name}>
          <legend>${name}</legend>
          <${Fields} ...${field} definitions=${definitions} errors=${errors} prefix="${path}." />
        </fieldset>
      `;
    }
    return html`
      <${Field}
        key=${name}
        ...${field}
        name=${name}
        required=${schema.required?.includes(name)}
        error=${errors.find((error) => error.path === path)}
      />
    `;
  });
}

function CallButton({ name, idempotent, pending }) {
  const cluster = useCluster();
  const canCall = useScope("microos:service:write");
  const [typed, setTyped] = useState("");
  if (!canCall) {
    return html`
      <p class="note">
        To call endpoints, log in with an account that has the microos:service:write scope.
      </p>
    `;
  }
  const confirmation = html`
    <div class="note warn">
      <${ConfirmName} name=${name} typed=${typed} onInput=${setTyped}>
        This call runs in${" "}
        <b>${cluster.name}</b>
        ${" "}as ${cluster.user.account}, and may change data.
      <//>
    </div>
  `;
  return html`
    ${!idempotent && confirmation}
    <button class="btn primary" disabled=${(!idempotent && typed !== name) || pending}>
      ${pending ? "Calling…" : "Call"}
    </button>
  `;
}

function CallResult({ outcome }) {
  const { duration_ms, node, trace_id } = outcome;
  return html`
    <div class="row between">
      <h2>Result</h2>
      <span class="dim">
        ${formatMs(duration_ms)} on ${node} ·${" "}
        <a class="link" href="#/traces/${trace_id}">Trace</a>
      </span>
    </div>
    <pre class="code wrap">${formatJson(exact(outcome, "result"))}</pre>
  `;
}

export function CallDialog({ service, endpoint, onClose }) {
  const name = `${service}.${endpoint.name}`;
  const definitions = endpoint.parameters.$defs ?? {};
  const [value, setValue] = useState(() => defaultOf(endpoint.parameters, definitions));
  const [{ pending, result, error }, setCall] = useState({});
  const onSubmit = (event) => {
    event.preventDefault();
    setCall({ pending: true });
    api.send("POST", `/calls/${encodeURIComponent(name)}`, { arguments: value, timeout_s: 5 }).then(
      ({ data }) => setCall({ result: data }),
      (error) => setCall({ error }),
    );
  };
  return html`
    <${Dialog} kind="drawer" label="Call ${name}" onClose=${onClose}>
      <form onSubmit=${onSubmit}>
        <div class="row between">
          <h2 class="mono" style="font-size:1rem">
            ${name}
            ${
              endpoint.idempotent &&
              html`
                <span class="tag">idempotent</span>
              `
            }
          </h2>
          <button type="button" class="btn plain" onClick=${onClose}>Close</button>
        </div>
        ${
          endpoint.description &&
          html`
            <p class="soft break" style="white-space:pre-wrap">${endpoint.description}</p>
          `
        }
        <${Fields}
          schema=${endpoint.parameters}
          definitions=${definitions}
          value=${value}
          errors=${error?.details ?? []}
          onChange=${setValue}
        />
        <${CallButton} name=${name} idempotent=${endpoint.idempotent} pending=${pending} />
        <div aria-live="polite" class="stack">
          ${
            error &&
            html`
              <${ErrorMessage} error=${error} />
            `
          }
          ${
            Object.keys(error?.fields ?? {}).length > 0 &&
            html`
              <pre class="code wrap">${formatJson(error.fields)}</pre>
            `
          }
          ${
            result &&
            html`
              <${CallResult} outcome=${result} />
            `
          }
        </div>
      </form>
    <//>
  `;
}
