// Databases: the ones that nodes serve, their tables, and the records of one table.
import { useState } from "preact/hooks";
import { useRoute } from "../context.js";
import {
  errorLevel,
  formatAge,
  formatJson,
  formatMs,
  formatPercent,
  formatRate,
} from "../format.js";
import { html } from "../html.js";
import { exact } from "../json.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import {
  EmptyState,
  LoadWarning,
  NodeLink,
  Pager,
  PickList,
  SearchInput,
  StatusIcon,
} from "../widgets.js";

const NODE_STATUS = { passing: "alive", warning: "warn", critical: "error" };
const HEALTH = {
  ok: "The database is healthy.",
  warn: "Some nodes cannot reach the database.",
  error: "No node can reach the database.",
};

function Summary({ database: { health, nodes, kind, rate, p99_ms, error_rate } }) {
  const renderNode = ({ node, health }) => html`
    <span class="row" style="gap:.25rem">
      <${StatusIcon} status=${NODE_STATUS[health] ?? "warn"} />
      <${NodeLink} name=${node} />
    </span>
  `;
  return html`
    <div class="row wrap" style="gap:.25rem 2rem;margin-bottom:1.25rem">
      <span class="row">
        <${StatusIcon} status=${health} />
        <b>${HEALTH[health]}</b>
      </span>
      <span class="row soft">Served by ${nodes.map(renderNode)}</span>
      <span class="dim">
        ${kind}, requests: ${formatRate(rate)}, p99 ${formatMs(p99_ms)},${" "}
        <span class=${errorLevel(error_rate)}>${formatPercent(error_rate)} errors</span>
      </span>
    </div>
  `;
}

function RecordTable({ records, filtered }) {
  const renderRecord = (record) => html`
    <tr key=${record.id}>
      <td class="mono strong break" style="min-width:7rem">${record.id}</td>
      <td class="mono soft break">${formatJson(exact(record, "value"), 0)}</td>
      <td class="n mid dim">${record.version}</td>
      <td class="n mid dim">${formatAge(1000 * record.updated)}</td>
    </tr>
  `;
  const [title, hint] = filtered
    ? ["No record has this ID", "The search requires an exact match."]
    : ["No records yet", "Services write records with node.db.table."];
  return html`
    <table>
      <thead>
        <tr>
          <th>ID</th>
          <th>Value</th>
          <th class="n mid">Version</th>
          <th class="n mid">Updated</th>
        </tr>
      </thead>
      <tbody>${records.map(renderRecord)}</tbody>
    </table>
    ${
      !records.length &&
      html`
        <${EmptyState} title=${title}>${hint}<//>
      `
    }
  `;
}

const asPage = ({ data }) => (data.records ? data : { records: [data] });

function Records({ path, table }) {
  const [id, setId] = useState("");
  const [after, setAfter] = useState("");
  const suffix = id ? `/${encodeURIComponent(id)}` : `?${new URLSearchParams({ after })}`;
  const { data: page, error } = useApi(path + suffix, asPage);
  const data = id && error?.status === 404 ? { records: [] } : page;
  const fields = Object.entries(table.fields).map(([name, kind]) => `${name} (${kind})`);
  const onInput = (event) => {
    setId(event.target.value);
    setAfter("");
  };
  const records =
    data &&
    html`
      <${RecordTable} records=${data.records} filtered=${Boolean(id)} />
      <${Pager} noun="records" after=${after} next=${data.next} onChange=${setAfter} />
    `;
  return html`
    <section class="sec">
      <div class="h">
        <h2 class="truncate">Records in ${table.name}</h2>
        <${SearchInput} class="right" label="Record ID" value=${id} onInput=${onInput} />
      </div>
      <p class="dim">Indexed fields: ${fields.join(", ") || "none"}.</p>
      ${
        records ??
        html`
          <${LoadWarning} error=${error} />
        `
      }
    </section>
  `;
}

const tablesOf = ({ data }) => data.map(({ table, fields }) => ({ name: table, fields }));

function Tables({ database, selected }) {
  const path = `/databases/${encodeURIComponent(database)}`;
  const { data: tables, error } = useApi(path, tablesOf);
  if (!tables) {
    return error
      ? html`
          <${LoadWarning} error=${error} />
        `
      : html`
          <p class="dim">Loading…</p>
        `;
  }
  const table = tables.find(({ name }) => name === selected) ?? tables[0];
  if (!table) {
    return html`
      <${EmptyState} title="No tables yet">Tables are created on first use.<//>
    `;
  }
  const renderLink = ({ name }) => html`
    <a class="btn" aria-current=${name === table.name ? "true" : undefined} href="#${path}/${name}">
      ${name}
    </a>
  `;
  const links = html`
    <p class="row wrap" style="margin-bottom:1rem">${tables.map(renderLink)}</p>
  `;
  return html`
    ${tables.length > 1 && links}
    <${Records} key=${table.name} path="${path}/${table.name}" table=${table} />
  `;
}

function DatabaseBrowser({ databases }) {
  const [, selected, table] = useRoute().parts;
  const database = databases.find(({ name }) => name === selected) ?? databases[0];
  if (!database) {
    return html`
      <${EmptyState}
        title="No databases yet"
        example="microos-node --db shop=postgresql://shop@10.0.0.5/shop"
      >
        Connect one node to a database to make it available to the whole cluster.
      <//>
    `;
  }
  return html`
    <div class="pane ${selected ? "picked" : ""}">
      <${PickList}
        label="Databases"
        page="databases"
        items=${databases}
        selected=${database.name}
        badge=${({ health }) =>
          health !== "ok" &&
          html`
            <${StatusIcon} status=${health} />
          `}
      />
      <div>
        <${Summary} database=${database} />
        <${Tables} key=${database.name} database=${database.name} selected=${table} />
      </div>
    </div>
  `;
}

export default function Databases() {
  const reply = useApi("/databases");
  const [, selected] = useRoute().parts;
  return html`
    <${Page}
      title=${selected ?? "Databases"}
      parent=${selected && ["Databases", "#/databases"]}
      reply=${reply}
      flush
      missingNote="Their calls are not counted"
    >
      ${(databases) => html`
        <${DatabaseBrowser} databases=${databases} />
      `}
    <//>
  `;
}
