// Store: replication state, the buckets, the keys of one bucket and the replicas of one key.
import { useState } from "preact/hooks";
import { useRoute } from "../context.js";
import {
  formatBytes,
  formatJson,
  formatMs,
  formatNumber,
  formatRate,
  formatSeconds,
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

function Replication({ store }) {
  const { slots, unavailable } = store;
  const missing = slots - store.fully_replicated;
  const summary = missing
    ? `${formatNumber(missing)} of ${formatNumber(slots)} slots are under-replicated.`
    : "All slots are fully replicated.";
  const outlook = html`
    <span class="soft">
      Full replication resumes when ${unavailable.join(", ")} responds or is replaced.
    </span>
  `;
  return html`
    <div class="row wrap" style="gap:.25rem 2rem;margin-bottom:1.25rem">
      <span class="row" style="align-items:baseline">
        <${StatusIcon} status=${missing ? "warn" : "ok"} />
        <span>
          <b>${summary}</b>
          ${" "}${missing > 0 && unavailable.length > 0 && outlook}
        </span>
      </span>
      <span class="dim">Requests: ${formatRate(store.rate)}, p99 ${formatMs(store.p99_ms)}</span>
      <span class="dim">
        ${formatBytes(store.memory_bytes)} of ${formatBytes(store.memory_limit_bytes)} memory on
        this node
      </span>
    </div>
  `;
}

function KeyDetail({ path, entry }) {
  const { key, version, expires } = entry;
  // A key sorts before all other keys that have it as a prefix.
  const [placement] = useApi(`${path}?${new URLSearchParams({ prefix: key })}`).data?.entries ?? [];
  const { replicas, slot } = placement?.key === key ? placement : { replicas: [], slot: "–" };
  const renderReplica = ({ node, state }, i) => html`
    <tr>
      <td>
        <span class="row">
          <${StatusIcon} status=${state} />
          <${NodeLink} name=${node} />
          ${
            i === 0 &&
            html`
              <span class="dim">primary</span>
            `
          }
        </span>
      </td>
      <td class=${state === "alive" ? "" : "warn"}>${state}</td>
    </tr>
  `;
  return html`
    <h2 class="mono break">${key}</h2>
    <div class="stack">
      <pre class="code wrap">${formatJson(exact(entry, "value"))}</pre>
      <table>
        <thead>
          <tr>
            <th>Replica</th>
            <th>Status</th>
          </tr>
        </thead>
        <tbody>${replicas.map(renderReplica)}</tbody>
      </table>
      <dl class="kv">
        <dt>Version</dt>
        <dd class="mono">${version}</dd>
        <dt>Slot</dt>
        <dd>${slot ?? (replicas.length ? "none (durable bucket)" : "none (external engine)")}</dd>
        <dt>Expires</dt>
        <dd>${expires == null ? "never" : `in ${formatSeconds(expires)}`}</dd>
      </dl>
    </div>
  `;
}

function KeyTable({ path, entries, selected }) {
  const renderEntry = ({ key, slot, replicas }) => {
    const alive = replicas.filter(({ state }) => state === "alive").length;
    const health = replicas.length ? `${alive} of ${replicas.length}` : "–";
    return html`
      <tr class="go ${key === selected ? "on" : ""}" key=${key}>
        <td><a class="cover mono break" href="#${path}/${encodeURIComponent(key)}">${key}</a></td>
        <td class="n mid dim">${slot ?? (replicas.length ? "durable" : "external")}</td>
        <td class="n ${alive < replicas.length ? "warn" : ""}">${health}</td>
      </tr>
    `;
  };
  const noKeys = html`
    <${EmptyState} title="No matching keys">The search matches key prefixes.<//>
  `;
  return html`
    <table>
      <thead>
        <tr>
          <th>Key</th>
          <th class="n mid">Slot</th>
          <th class="n">Replicas</th>
        </tr>
      </thead>
      <tbody>${entries.map(renderEntry)}</tbody>
    </table>
    ${!entries.length && noKeys}
  `;
}

function Bucket({ name, selectedKey }) {
  const [prefix, setPrefix] = useState("");
  const [after, setAfter] = useState("");
  const path = `/store/${encodeURIComponent(name)}`;
  const query = new URLSearchParams({ prefix, ...(after && { after }) });
  const { data, error } = useApi(`${path}?${query}`);
  const key = selectedKey ?? data?.entries[0]?.key;
  const detail = useApi(key && `${path}/${encodeURIComponent(key)}`);
  const onInput = (event) => {
    setPrefix(event.target.value);
    setAfter("");
  };
  const keys =
    data &&
    html`
      <${KeyTable} path=${path} entries=${data.entries} selected=${key} />
      <${Pager} noun="keys" after=${after} next=${data.next} onChange=${setAfter} />
    `;
  return html`
    <div class="half ${selectedKey ? "picked" : ""}">
      <section class="sec">
        <div class="h">
          <h2 class="truncate">Keys in ${name}</h2>
          <${SearchInput} class="right" label="Key prefix" value=${prefix} onInput=${onInput} />
        </div>
        ${
          keys ??
          html`
            <${LoadWarning} error=${error} />
          `
        }
      </section>
      <section class="sec">
        ${
          key && detail.data?.key === key
            ? html`
                <${KeyDetail} path=${path} entry=${detail.data} />
              `
            : html`
                <${LoadWarning} error=${detail.error} />
              `
        }
      </section>
    </div>
  `;
}

function BucketBrowser({ store }) {
  const [, selected, key] = useRoute().parts;
  const name = selected ?? store.buckets[0]?.name;
  const warnings = store.problems.map(
    (problem) => html`
      <p class="note warn" style="margin-bottom:1rem">Some buckets can't be listed: ${problem}</p>
    `,
  );
  if (!name) {
    if (warnings.length) return warnings;
    const example = `microos kv put carts ann '["book"]' --ttl 3600`;
    return html`
      <${EmptyState} title="No buckets yet" example=${example}>
        Buckets appear here once they contain a key.
      <//>
    `;
  }
  return html`
    <div class="pane ${selected ? "picked" : ""}">
      <${PickList} label="Buckets" page="store" items=${store.buckets} selected=${name} />
      <div>
        ${warnings}
        <${Replication} store=${store} />
        <${Bucket} key=${name} name=${name} selectedKey=${key} />
      </div>
    </div>
  `;
}

export default function Store() {
  const reply = useApi("/store");
  const [, selected] = useRoute().parts;
  return html`
    <${Page}
      title=${selected ?? "Store"}
      parent=${selected && ["Store", "#/store"]}
      reply=${reply}
      flush
      missingNote="Keys remain readable from other replicas"
    >
      ${(store) => html`
        <${BucketBrowser} store=${store} />
      `}
    <//>
  `;
}
