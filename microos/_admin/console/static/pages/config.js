// Config: the documents, and for one document the editor, review and history.
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import * as api from "../api.js";
import { navigate, useRoute, useScope } from "../context.js";
import { Diff } from "../diff.js";
import { formatAge, formatJson, formatTime } from "../format.js";
import { html } from "../html.js";
import { exact, merge, parse } from "../json.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { Dialog, EmptyState, ErrorMessage, PickList, SearchInput, Select } from "../widgets.js";

const MASK = '"(secret)"';

const pathOf = (name) => `/config/${encodeURIComponent(name)}`;

const useNamespace = () => useRoute().query.get("namespace") || "default";

// The query that selects a namespace, both in the console's links and in the API.
const queryOf = (namespace) =>
  namespace === "default" ? "" : `?namespace=${encodeURIComponent(namespace)}`;

const valueOf = (version) => exact(version, "value");

function parseDraft(text) {
  try {
    return { value: parse(text, { uniqueKeys: true }) };
  } catch (error) {
    return { syntaxError: error.message.replace(/^JSON\.parse: |in JSON.*/g, "") };
  }
}

// Validates a draft against the types that running services declare. `errors` is null until the
// result for the current draft has arrived.
function useValidation(name, version, draft) {
  const namespace = useNamespace();
  const [result, setResult] = useState(null);
  const { value, syntaxError } = draft == null ? {} : parseDraft(draft);
  useEffect(() => {
    if (draft == null || syntaxError) return;
    let active = true;
    const validate = async () => {
      const errors = await api
        .send("POST", `${pathOf(name)}/validate`, { value, namespace, base_version: version })
        .then(
          ({ data }) => data.errors,
          ({ message }) => [{ path: name, message }],
        );
      if (active) setResult({ draft, version, errors });
    };
    const timer = setTimeout(validate, 200);
    return () => {
      active = false;
      clearTimeout(timer);
    };
  }, [name, namespace, version, draft]);
  const isCurrent = result && result.draft === draft && result.version === version;
  return { value, syntaxError, errors: isCurrent ? result.errors : null };
}

function ValidationStatus({ syntaxError, errors, changed }) {
  const canWrite = useScope("microos:config:write");
  if (syntaxError)
    return html`
      <span class="error">Invalid JSON: ${syntaxError}</span>
    `;
  if (errors?.length) {
    return errors.map(
      ({ path, message }) => html`
        <div class="error">
          <span class="mono">${path}</span>
          ${" "}${message}
        </div>
      `,
    );
  }
  if (changed) return errors ? "The value is valid for all running services." : "Validating…";
  if (canWrite) return "The value is validated as you type.";
  return "To change the value, log in with an account that has the microos:config:write scope.";
}

function Editor({ name, text, changed, validation, onInput, onDiscard, onReview }) {
  const canWrite = useScope("microos:config:write");
  const { syntaxError, errors } = validation;
  const lineNumbers = text.split("\n").map((_, i) => i + 1);
  const reviewButton = html`
    <button class="btn primary" disabled=${errors?.length !== 0} onClick=${onReview}>Review</button>
  `;
  return html`
    <div>
      <div class="edit">
        <div aria-hidden="true">${lineNumbers.join("\n")}</div>
        <textarea
          aria-label="Value of ${name}"
          aria-invalid=${Boolean(syntaxError || errors?.length)}
          spellcheck=${false}
          readonly=${!canWrite}
          rows=${Math.max(8, lineNumbers.length)}
          value=${text}
          onInput=${(event) => onInput(event.target.value)}
        ></textarea>
      </div>
      <div class="row between" style="min-height:2.75rem;margin-top:.5rem;align-items:start">
        <div aria-live="polite" class="soft">
          <${ValidationStatus} ...${validation} changed=${changed} />
        </div>
        <div class="row fix">
          ${
            changed &&
            html`
              <button class="btn plain" onClick=${onDiscard}>Discard</button>
            `
          }
          ${canWrite && reviewButton}
        </div>
      </div>
    </div>
  `;
}

function Review({ name, doc, text, source, reason, error, outdated, onReason, onBack, onSave }) {
  const namespace = useNamespace();
  const input = useRef();
  useLayoutEffect(() => input.current.focus(), []);
  return html`
    <div class="stack">
      <p>
        All services that use${" "}
        <b>${name}</b>
        ${" "}from the namespace ${namespace} apply this change immediately.
      </p>
      <${Diff} before=${formatJson(valueOf(doc))} after=${formatJson(parse(text))} />
      ${
        text.includes(MASK) &&
        html`
          <p class="soft">Secrets keep the values that they have in version ${source}.</p>
        `
      }
      <label class="f">
        <span>Reason for the change (recorded in the history)</span>
        <input ref=${input} value=${reason} onInput=${(event) => onReason(event.target.value)} />
      </label>
      ${
        error &&
        html`
          <${ErrorMessage} error=${error} />
        `
      }
      <div class="row" style="justify-content:flex-end">
        <button class="btn" onClick=${onBack}>Back to editor</button>
        <button class="btn primary" disabled=${!reason.trim() || outdated} onClick=${onSave}>
          Save version ${doc.version + 1}
        </button>
      </div>
    </div>
  `;
}

function Conflict({ doc, onMerge, onShowDiff, onOverwrite, onDiscard }) {
  const [latest] = doc.history;
  return html`
    <div class="note warn row between wrap" role="alert">
      <span>
        <b>${latest?.author} saved version ${doc.version} while you were editing.</b>
        ${" "}Reason: ${latest?.reason || "none given"}. Your version would overwrite it.
      </span>
      <span class="row gap">
        <button class="link" onClick=${onShowDiff}>Show diff</button>
        ${
          onMerge &&
          html`
            <button class="link" onClick=${onMerge}>Merge</button>
          `
        }
        <button class="link" onClick=${onOverwrite}>Overwrite</button>
        <button class="link" onClick=${onDiscard}>Discard my changes</button>
      </span>
    </div>
  `;
}

function History({ entries, onShowDiff, onRollBack }) {
  const canWrite = useScope("microos:config:write");
  const renderEntry = (entry, i) => {
    const showDiff = html`
      <button class="link" onClick=${() => onShowDiff(i)}>Show diff</button>
    `;
    const rollBack = html`
      <button class="link" onClick=${() => onRollBack(entry)}>Roll back</button>
    `;
    return html`
      <li key=${entry.version}>
        <div class="row between">
          <span class="strong">Version ${entry.version}</span>
          <span class="dim">${formatAge(entry.time)}</span>
        </div>
        <span class="soft">${entry.reason || "No reason given"}</span>
        <span class="dim">${entry.author}</span>
        <span class="row gap" style="margin-top:.125rem">
          ${entries[i + 1] && showDiff} ${i > 0 && canWrite && entry.value !== null && rollBack}
        </span>
      </li>
    `;
  };
  return html`
    <aside aria-label="History">
      <h2 style="margin-bottom:.75rem">History</h2>
      <ol class="hist">
        ${entries.map(renderEntry)}
      </ol>
    </aside>
  `;
}

function DiffDialog({ entry, previous, onRollBack, onClose }) {
  const canWrite = useScope("microos:config:write");
  if (!entry || !previous) return null;
  const rollBack = html`
    <button class="btn primary" onClick=${() => onRollBack(previous)}>
      Roll back to version ${previous.version}
    </button>
  `;
  return html`
    <${Dialog} label="Diff" onClose=${onClose}>
      <div class="stack" style="padding:1.25rem">
        <h2>Version ${entry.version}, by ${entry.author} at ${formatTime(entry.time)}</h2>
        <${Diff} before=${formatJson(valueOf(previous))} after=${formatJson(valueOf(entry))} />
        <div class="row" style="justify-content:flex-end">
          <button class="btn" onClick=${onClose}>Close</button>
          ${canWrite && previous.value !== null && rollBack}
        </div>
      </div>
    <//>
  `;
}

function DocumentEditor({ name, doc, onSaved }) {
  const namespace = useNamespace();
  const [draft, setDraft] = useState(null);
  const [base, setBase] = useState(doc); // The version that the draft is going to replace.
  // The version that supplies the types and secrets of unedited fields. It differs in a rollback.
  const [source, setSource] = useState(doc.version);
  const [reviewing, setReviewing] = useState(false);
  const [reason, setReason] = useState("");
  const [saveError, setSaveError] = useState(null);
  const [savedVersion, setSavedVersion] = useState(null);
  const [diffIndex, setDiffIndex] = useState(null); // The history entry in the diff dialog.
  const stored = formatJson(valueOf(doc));
  const text = draft ?? stored;
  const changed = text !== stored;
  const outdated = base.version !== doc.version;
  const validation = useValidation(name, source, changed ? text : null);

  const rebase = (next, from = doc.version) => {
    setBase(doc);
    setSource(from);
    setDraft(next);
  };
  const mergeChanges = () => rebase(formatJson(merge(valueOf(base), parse(text), valueOf(doc))));
  const edit = (next) => {
    if (changed) setDraft(next);
    else rebase(next);
    setSavedVersion(null);
  };
  const discard = () => {
    setDraft(null);
    setReviewing(false);
  };
  const save = async () => {
    setSaveError(null);
    try {
      const body = { value: parse(text), if_version: base.version, base_version: source, reason };
      const { data } = await api.send("PUT", pathOf(name), { ...body, namespace });
      setSavedVersion(data.version);
      setReason("");
      discard();
      onSaved();
    } catch (error) {
      setSaveError(error);
    }
  };
  const rollBack = (entry) => {
    rebase(formatJson(valueOf(entry)), entry.version);
    setReason(`Roll back to version ${entry.version}`);
    setDiffIndex(null);
    setReviewing(true);
  };

  const [latest] = doc.history;
  const byline =
    latest &&
    html`
      <span class="soft">by ${latest.author}, ${formatAge(latest.time)}</span>
    `;
  const overrides =
    "effective" in doc &&
    html`
      <details class="note">
        <summary>
          On this node, files, environment variables or overrides also affect the value.
        </summary>
        <pre class="code wrap">${formatJson(exact(doc, "effective"))}</pre>
      </details>
    `;
  const overlay =
    !["default", "microos"].includes(namespace) &&
    html`
      <div class="note">
        Processes that select ${namespace} inherit all other fields from the default namespace.
      </div>
    `;
  const saved =
    savedVersion &&
    html`
      <div class="note accent" role="status">
        <b>Version ${savedVersion} saved.</b>
        ${" "}It is being applied on all nodes.
      </div>
    `;
  const conflict = html`
    <${Conflict}
      doc=${doc}
      onShowDiff=${() => setDiffIndex(0)}
      onMerge=${!validation.syntaxError && source === base.version && mergeChanges}
      onOverwrite=${() => rebase(text, source === base.version ? doc.version : source)}
      onDiscard=${discard}
    />
  `;
  const review = html`
    <${Review}
      ...${{ name, doc, text, source, reason, outdated }}
      error=${saveError}
      onReason=${setReason}
      onBack=${() => setReviewing(false)}
      onSave=${save}
    />
  `;
  const editor = html`
    <${Editor}
      ...${{ name, text, changed, validation }}
      onInput=${edit}
      onDiscard=${discard}
      onReview=${() => setReviewing(true)}
    />
  `;
  const dialog = html`
    <${DiffDialog}
      entry=${doc.history[diffIndex]}
      previous=${doc.history[diffIndex + 1]}
      onRollBack=${rollBack}
      onClose=${() => setDiffIndex(null)}
    />
  `;
  return html`
    <div class="stack" style="gap:1rem">
      <div class="row between wrap">
        <span>
          <b>Version ${doc.version}</b>
          ${" "}${byline}
        </span>
      </div>
      ${overlay} ${overrides} ${saved} ${(changed || reviewing) && outdated && conflict}
      ${reviewing ? review : editor}
    </div>
    <${History} entries=${doc.history} onShowDiff=${setDiffIndex} onRollBack=${rollBack} />
    ${diffIndex != null && dialog}
  `;
}

function DocumentPane({ name, onSaved }) {
  const { data, error, retry } = useApi(pathOf(name) + queryOf(useNamespace()));
  const reload = () => {
    retry();
    onSaved();
  };
  if (data)
    return html`
      <${DocumentEditor} name=${name} doc=${data} onSaved=${reload} />
    `;
  return html`
    <div>
      ${
        error &&
        html`
          <${EmptyState} title="Document not found">${error.message}<//>
        `
      }
    </div>
    <aside />
  `;
}

function renderRecentChange({ time }) {
  if (!time || Date.now() - time >= 3_600_000) return null;
  return html`
    <span class="tag accent">${formatAge(time).replace(" ago", "")}</span>
  `;
}

function Documents({ documents, selected, onSaved }) {
  const namespace = useNamespace();
  const [filter, setFilter] = useState("");
  if (!documents.length) {
    const option = namespace === "default" ? "" : " --namespace NAME";
    const example = `microos config set${option} orders.limits '{"per_minute": 600}'`;
    return html`
      <${EmptyState} title="No config documents yet" example=${example}>
        You can create one from code or from the command line.
      <//>
    `;
  }
  const name = selected ?? documents[0].name;
  return html`
    <div class="pane three ${selected ? "picked" : ""}">
      <${PickList}
        label="Documents"
        page="config"
        query=${queryOf(namespace)}
        selected=${name}
        items=${documents.filter((doc) => doc.name.includes(filter))}
        badge=${renderRecentChange}
      >
        <${SearchInput}
          label="Filter documents"
          placeholder="Filter"
          style="width:100%;margin-bottom:.375rem"
          value=${filter}
          onInput=${(event) => setFilter(event.target.value)}
        />
      <//>
      <${DocumentPane} key=${name} name=${name} onSaved=${onSaved} />
    </div>
  `;
}

function NamespaceSelect({ namespace }) {
  const { data = ["default"] } = useApi("/config-namespaces");
  const options = [...new Set([...data, namespace])].map((name) => [name, `Namespace: ${name}`]);
  return html`
    <${Select}
      aria-label="Namespace"
      options=${options}
      value=${namespace}
      onChange=${(name) => navigate(`#/config${queryOf(name)}`)}
    />
  `;
}

function NamespacePage({ namespace }) {
  const reply = useApi(`/config${queryOf(namespace)}`);
  const [, selected] = useRoute().parts;
  const renderData = (documents) => html`
    <${Documents} documents=${documents} selected=${selected} onSaved=${reply.retry} />
  `;
  return html`
    <${Page}
      title=${selected ?? "Config"}
      parent=${selected && ["Config", `#/config${queryOf(namespace)}`]}
      tools=${html`
        <${NamespaceSelect} namespace=${namespace} />
      `}
      reply=${reply}
      flush
    >
      ${renderData}
    <//>
  `;
}

// The key keeps one namespace's documents and drafts from being saved to another.
export default function Config() {
  const namespace = useNamespace();
  return html`
    <${NamespacePage} key=${namespace} namespace=${namespace} />
  `;
}
