// Tasks: cron schedules, counts by function, the latest tasks, and the details of one task.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { parseRoute, useFilters, useScope } from "../context.js";
import { formatAge, formatMs, formatNumber, formatSeconds } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import {
  ConfirmName,
  Dialog,
  EmptyState,
  ErrorMessage,
  LoadWarning,
  NameSelect,
} from "../widgets.js";

const STATES = [
  "scheduled",
  "blocked",
  "queued",
  "running",
  "retrying",
  "succeeded",
  "failed",
  "cancelled",
];
const FINISHED = ["succeeded", "failed", "cancelled"];
const LISTED_MAX = 50;
const LEVELS = {
  retrying: "warn",
  failed: "error",
  crashed: "error",
  interrupted: "warn",
  stopped: "warn",
};
const EXAMPLE = "await node.tasks.enqueue(send_mail, order, delay=3600)";

const linkTo = (filters) => `#/tasks?${new URLSearchParams(filters)}`;
const capitalize = (word) => word[0].toUpperCase() + word.slice(1);

function formatRelative(unixTime) {
  const seconds = unixTime - Date.now() / 1000;
  return seconds > 0 ? `in ${formatSeconds(seconds)}` : formatAge(1000 * unixTime);
}

function formatRuntime({ state, started, finished }) {
  const end = finished || (state === "running" && Date.now() / 1000);
  if (!started || !end) return "";
  const seconds = Math.max(0, end - started);
  return seconds < 60 ? formatMs(1000 * seconds) : formatSeconds(seconds);
}

function formatProgress({ state, progress, progress_message, progress_data }) {
  if (progress == null || state === "succeeded") return "";
  const data = progress_data == null ? "" : JSON.stringify(progress_data);
  return `${Math.round(100 * progress)}% ${progress_message} ${data}`;
}

// This mirrors `forbids` in microos/task/_queue/sagas.py.
function actionsFor({ state, compensations_triggered, compensates_id }) {
  if (compensates_id && state === "blocked") return [];
  if (!FINISHED.includes(state)) return compensates_id ? ["cancel"] : ["cancel", "delete"];
  return state === "succeeded" || compensations_triggered ? ["delete"] : ["retry", "delete"];
}

// `columns` is a list of [heading, class, function that renders a row's cell].
function Table({ title, columns, rows }) {
  const renderHeading = ([heading, kind]) => html`
    <th class=${kind}>${heading}</th>
  `;
  const renderRow = (row) => html`
    <tr key=${`${row.name} ${row.id} ${row.number}`}>
      ${columns.map(
        ([, kind, render]) => html`
          <td class=${kind}>${render(row)}</td>
        `,
      )}
    </tr>
  `;
  return html`
    <section class="sec">
      <h2>${title}</h2>
      <table>
        <thead><tr>${columns.map(renderHeading)}</tr></thead>
        <tbody>${rows.map(renderRow)}</tbody>
      </table>
    </section>
  `;
}

const table = (title, columns, rows) =>
  rows?.length > 0 &&
  html`
    <${Table} title=${title} columns=${columns} rows=${rows} />
  `;
const warning = (text) => html`
  <p class="note warn break" role="status">${text}</p>
`;
const link = (filters, text) => html`
  <a class="link break ${LEVELS[text] ?? ""}" href=${linkTo(filters)}>${text}</a>
`;
const stateLabel = (state) => html`
  <span class=${LEVELS[state]}>${state.replace("_", " ")}</span>
`;
const stateOf = ({ state, has_declared_error, compensations_triggered, compensates_id }) => html`
  ${stateLabel(has_declared_error ? "declared_error" : state)}
  ${compensates_id ? " (compensation)" : compensations_triggered && " (compensations triggered)"}
`;

const SCHEDULE_COLUMNS = [
  ["Task", "", (row) => (row.function ? link({ name: row.function }, row.name) : row.name)],
  [
    "Schedule",
    "mid",
    (row) => (row.timezone ? `${row.expression} (${row.timezone})` : row.expression),
  ],
  ["State", "", stateOf],
  [
    "Next tick",
    "nowrap",
    (row) => row.state !== "removed" && row.next_tick > 0 && formatRelative(row.next_tick),
  ],
  [
    "Last run",
    "mid",
    (row) => row.last_state && link({ id: row.last_run, task: row.function }, row.last_state),
  ],
  ["Missed", "n mid", (row) => formatNumber(row.missed)],
  ["Overlapped", "n mid", (row) => formatNumber(row.overlapped)],
];

const countLink = ({ name }, state, count) =>
  count ? link({ name, state }, formatNumber(count)) : 0;

const COUNT_COLUMNS = [
  ["Task", "", ({ name }) => link({ name }, name)],
  ...STATES.map((state) => [
    capitalize(state),
    ["queued", "failed"].includes(state) ? "n" : "n mid",
    (row) => countLink(row, state, row[state] - (state === "failed" ? row.declared_errors : 0)),
  ]),
  ["Declared errors", "n mid", (row) => countLink(row, "failed", row.declared_errors)],
];

const ATTEMPT_COLUMNS = [
  ["Attempt", "n", ({ number }) => number],
  ["Outcome", "", ({ outcome }) => stateOf({ state: outcome })],
  ["Worker", "mid break", ({ worker }) => worker],
  ["Runtime", "n mid nowrap", formatRuntime],
  ["Error", "break", ({ error }) => error],
];

const TIME_COLUMNS = [
  ["Started", "mid nowrap", ({ started }) => started > 0 && formatRelative(started)],
  ["Runtime", "n mid nowrap", formatRuntime],
];

const STEP_COLUMNS = [
  ["Step", "", ({ name }) => name],
  ["Attempt", "n", ({ attempt }) => attempt],
  ...TIME_COLUMNS,
  ["Result", "break mono", ({ error, result_json }) => error || result_json],
];

// In the other states, the ID leads nowhere or to an unrelated task.
const compensationLink = (row) =>
  STATES.includes(row.state) ? link({ id: row.id, task: row.function }, row.name) : row.name;

const COMPENSATION_COLUMNS = [
  ["Compensation", "break", compensationLink],
  ["Task", "mid", (row) => row.function],
  ["State", "nowrap", stateOf],
  ...TIME_COLUMNS,
  ["Error", "break", ({ error }) => error],
];

function TaskDialog({ id, name, onClose }) {
  const path = `/tasks/${encodeURIComponent(id)}`;
  const query = name ? `?${new URLSearchParams({ name })}` : "";
  const reply = useApi(path + query);
  const canWrite = useScope("microos:task:write");
  const [{ pending, error }, setRequest] = useState({});
  const task = reply.data ?? {};
  const send = (action) => {
    setRequest({ pending: true });
    const fail = (error) => setRequest({ error });
    if (action === "delete") {
      api.send("DELETE", path + query).then(onClose, fail);
      return;
    }
    api
      .send("POST", `${path}/${action}`, { name: task.name })
      .then(() => setRequest({}), fail)
      .then(reply.retry);
  };
  const button = (action) => html`
    <button
      class="btn ${action === "delete" ? "" : "primary"}"
      disabled=${pending}
      onClick=${() => send(action)}
    >
      ${capitalize(action)} task
    </button>
  `;
  const traceLink = html`
    <a class="link" href="#/traces/${task.trace}">Open trace</a>
  `;
  const owner = { id: task.compensates_id, task: task.compensates_name };
  const isOwed = owner.id && ["failed", "cancelled"].includes(task.state);
  const owedWarning = warning(
    `This compensation may not have undone its part of task ${owner.id}. ` +
      "Deleting it gives that up permanently, so retry it, or undo the work by hand first.",
  );
  const kind = task.steps?.length || task.compensations?.length ? "timeline" : "";
  const fields = [
    ["Task", task.name],
    ["State", task.state && stateOf(task)],
    ["Compensates", owner.id && link(owner, `${owner.id} (${owner.task})`)],
    ["Progress", formatProgress(task)],
    ["Waiting for", task.after?.join(", ")],
    ["Priority", task.priority],
    ["Attempts", task.attempts],
    ["Crashes", task.crashes],
    ["Interruptions", task.interruptions],
    ["Worker", task.worker],
    ...["enqueued", "due", "expires", "started", "finished"].map((time) => [
      capitalize(time),
      task[time] && formatRelative(task[time]),
    ]),
    ["Runtime", formatRuntime(task)],
    ["Arguments", task.arguments_json, "mono"],
    ["Error fields", task.error_fields_json, "mono"],
    ["Result", task.result_json, "mono"],
    ["Error", task.error, task.has_declared_error ? "mono" : "mono error"],
    ["Trace", task.trace && traceLink],
  ];
  const renderField = ([label, value, kind = ""]) => html`
    <dt>${label}</dt>
    <dd class="break ${kind}">${value}</dd>
  `;
  return html`
    <${Dialog} kind=${kind} label="Task ${id}" onClose=${onClose}>
      <div class="stack" style="padding:1.25rem">
        <h2 class="break">Task ${id}</h2>
        <${LoadWarning} error=${reply.error} />
        <dl class="kv">${fields.filter(([, value]) => value).map(renderField)}</dl>
        ${table("Steps", STEP_COLUMNS, task.steps)}
        ${table("Attempts", ATTEMPT_COLUMNS, task.history)}
        ${table("Compensations", COMPENSATION_COLUMNS, task.compensations?.toReversed())}
        ${
          task.traceback &&
          html`
            <pre class="code wrap">${task.traceback}</pre>
          `
        }
        ${
          error &&
          html`
            <${ErrorMessage} error=${error} />
          `
        }
        ${isOwed && owedWarning}
        <div class="row" style="justify-content:flex-end">
          <button class="btn" onClick=${onClose}>Close</button>
          ${canWrite && task.state && actionsFor(task).map(button)}
        </div>
      </div>
    <//>
  `;
}

function BulkDialog({ action, name, state, owed, onClose }) {
  const [typed, setTyped] = useState("");
  const [{ pending, error, report }, setRequest] = useState({});
  const onDone = ({ data: { count, notice } }) =>
    notice ? setRequest({ report: `${count} changed; ${notice}.` }) : onClose();
  const title = `${capitalize(action)} all ${state} tasks`;
  const onSubmit = (event) => {
    event.preventDefault();
    setRequest({ pending: true });
    api
      .send("POST", "/task-batches", { action, name, state })
      .then(onDone, (error) => setRequest({ error }));
  };
  return html`
    <${Dialog} label=${title} onClose=${onClose}>
      <form class="stack" style="padding:1.25rem" onSubmit=${onSubmit}>
        <h2 class="break">${title}</h2>
        <div class="note warn">
          <${ConfirmName} name=${name} typed=${typed} onInput=${setTyped}>
            This includes the tasks that aren't listed here.
          <//>
        </div>
        ${action === "delete" && owed > 0 && warning(`Compensations that this gives up: ${owed}.`)}
        ${report && warning(report)}
        ${
          error &&
          html`
            <${ErrorMessage} error=${error} />
          `
        }
        <div class="row" style="justify-content:flex-end">
          <button type="button" class="btn" onClick=${onClose}>Close</button>
          <button class="btn primary" disabled=${typed !== name || pending}>${title}</button>
        </div>
      </form>
    <//>
  `;
}

// The buttons appear once the list is filtered by both a function and a state.
function BulkActions({ name, state, counts, tasks = [] }) {
  const canWrite = useScope("microos:task:write");
  const [action, setAction] = useState();
  if (!canWrite || !name || !state) return null;
  const button = (each) => html`
    <button class="btn" onClick=${() => setAction(each)}>${capitalize(each)} all</button>
  `;
  // The tasks beyond the end of a full list may allow other actions.
  const isAllowed = (each) =>
    tasks.length >= LISTED_MAX || tasks.some((task) => actionsFor(task).includes(each));
  const row = counts.find((each) => each.name === name) ?? {};
  const cancelled = row.cancelled_compensations;
  const owed = { cancelled, failed: row.failed_compensations - cancelled }[state];
  return html`
    ${actionsFor({ state }).filter(isAllowed).map(button)}
    ${
      action &&
      html`
        <${BulkDialog} ...${{ action, name, state, owed }} onClose=${() => setAction()} />
      `
    }
  `;
}

function Overview({ counts, filters, tools }) {
  const schedules = useApi("/schedules");
  const tasks = useApi(`/tasks?${new URLSearchParams({ ...filters, limit: LISTED_MAX })}`);
  if (!counts.length && !schedules.data?.length)
    return html`
      <${EmptyState} title="No tasks yet" example=${EXAMPLE}>
        Tasks appear here from when they are enqueued until their results expire. Failed ones stay
        until you retry or delete them.
      <//>
    `;
  const taskColumns = [
    ["ID", "", ({ id, name }) => link({ ...filters, id, task: name }, id)],
    ["Task", "mid", ({ name }) => name],
    ["State", "", stateOf],
    ["Attempts", "n mid", ({ attempts }) => attempts],
    ["Due", "nowrap", ({ due }) => formatRelative(due)],
    ["Runtime", "n mid nowrap", formatRuntime],
    ["Worker", "mid break", ({ worker }) => worker],
    [
      "Progress or last error",
      "mid break",
      (row) => (row.state === "running" && formatProgress(row)) || row.error,
    ],
  ];
  const renderWarning = ({ name }) => html`
    <p class="note warn">
      <b>${name}</b>
      ${" "}has no workers. Its tasks wait until a service that declares it starts.
    </p>
  `;
  const renderOwed = ({ name, failed_compensations, cancelled_compensations }) => {
    const state = failed_compensations > cancelled_compensations ? "failed" : "cancelled";
    const subject = link({ name, state }, name);
    return warning([subject, ` has ${state} compensations. Some work may not have been undone.`]);
  };
  const noMatch = html`
    <p class="dim">No tasks match.</p>
  `;
  return html`
    <div class="stack" style="gap:2rem">
      <${LoadWarning} error=${tasks.error ?? schedules.error} />
      ${counts.filter((row) => !row.has_workers && row.queued).map(renderWarning)}
      ${counts.filter((row) => row.failed_compensations).map(renderOwed)}
      ${table("Schedules", SCHEDULE_COLUMNS, schedules.data)}
      ${table("Tasks by state", COUNT_COLUMNS, counts)}
      <div class="stack">
        <div class="row" style="flex-wrap:wrap">
          ${tools}
          <${BulkActions} ...${filters} counts=${counts} tasks=${tasks.data} />
        </div>
        ${table("Latest tasks", taskColumns, tasks.data) || (tasks.data && noMatch)}
      </div>
    </div>
  `;
}

export default function Tasks() {
  const reply = useApi("/task-counts");
  const [query, setFilter] = useFilters();
  const filters = Object.fromEntries([...query].filter(([key]) => ["name", "state"].includes(key)));
  const id = query.get("id");
  // The dialog also closes when a link leads to another page, which must not be undone.
  const closeDialog = () => parseRoute(location.hash).query.get("id") === id && setFilter("id", "");
  const select = (key, label, items) => html`
    <${NameSelect}
      label=${label}
      any="All ${label.toLowerCase()}s"
      items=${items}
      value=${filters[key]}
      onChange=${(value) => setFilter(key, value)}
    />
  `;
  const states = STATES.map((name) => ({ name }));
  const tools = [select("name", "Task", reply.data), select("state", "State", states)];
  return html`
    <${Page} title="Tasks" reply=${reply}>
      ${(counts) => html`
        <${Overview} counts=${counts} filters=${filters} tools=${tools} />
      `}
    <//>
    ${
      id &&
      html`
        <${TaskDialog} key=${id} id=${id} name=${query.get("task")} onClose=${closeDialog} />
      `
    }
  `;
}
