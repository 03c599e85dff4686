// Nodes: ring ownership, the Raft group and the list of cluster members.
import { useMemo, useState } from "preact/hooks";
import { Meter } from "../charts.js";
import { useCluster, useHealth, useRoute } from "../context.js";
import { formatBytes, formatNumber, formatSeconds } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { None, StatusIcon } from "../widgets.js";
import { FailingChecks, ForgetButton } from "./outages.js";

const SLOTS = 1024;
const MAX_ARC_SLOTS = 250;

function arc(radius, fromSlot, toSlot) {
  const point = (slot) => {
    const angle = (slot / SLOTS) * 2 * Math.PI;
    const [x, y] = [150 + radius * Math.sin(angle), 150 - radius * Math.cos(angle)];
    return `${x.toFixed(1)} ${y.toFixed(1)}`;
  };
  return `M${point(fromSlot + 0.06)}A${radius} ${radius} 0 0 1 ${point(toSlot - 0.06)}`;
}

// Returns the SVG path of the slots whose owner at index `replica` satisfies `matches`. Adjacent
// slots share an arc.
function arcs(owners, replica, matches) {
  const radius = 140 - replica * 13;
  let path = "";
  let start = -1;
  for (let slot = 0; slot <= SLOTS; slot++) {
    const match = slot < SLOTS && matches(owners[slot][replica]);
    if (match && start < 0) start = slot;
    if (start >= 0 && (!match || slot - start > MAX_ARC_SLOTS)) {
      path += arc(radius, start, slot);
      start = match ? slot : -1;
    }
  }
  return path;
}

// Highlights the slots of `node`, or else the replicas on unavailable nodes.
function Ring({ ring, node }) {
  const selected = ring.nodes.indexOf(node);
  const members = useCluster()?.nodes;
  const showsAll = selected < 0;
  const circles = useMemo(() => {
    const unavailable = new Set(members && ring.nodes.keys());
    for (const { name, state } of members ?? []) {
      if (state === "alive") unavailable.delete(ring.nodes.indexOf(name));
    }
    const isMarked = (owner) => (showsAll ? unavailable.has(owner) : owner === selected);
    return Array.from({ length: ring.replication_factor }, (_, replica) => [
      arcs(ring.owners, replica, (owner) => !isMarked(owner)),
      arcs(ring.owners, replica, isMarked),
    ]);
  }, [ring, members, selected]);
  const { slots, owners, fully_replicated, under_replicated, migrating } = ring;
  const count = showsAll ? fully_replicated : owners.filter((o) => o.includes(selected)).length;
  const label = showsAll
    ? `${slots} slots, ${under_replicated} under-replicated, ${migrating.length} migrating`
    : `${count} of ${slots} slots on ${node}`;
  const renderCircle = ([rest, marked]) => html`
    <path class=${showsAll ? "base" : "rest"} d=${rest} />
    <path class=${showsAll ? "lacks" : "mine"} d=${marked} />
  `;
  return html`
    <svg viewBox="0 0 300 300" role="img" aria-label=${label}>
      ${circles.map(renderCircle)}
      <text x="150" y="146" font-size="24" font-weight="600">${formatNumber(count)}</text>
      <text class="s" x="150" y="166">
        ${showsAll ? `of ${formatNumber(slots)} fully replicated` : `slots on ${node}`}
      </text>
    </svg>
  `;
}

function RingOwnership({ ring, node }) {
  if (!ring)
    return html`
      <div style="height:19rem" />
    `;
  return html`
    <div class="ring">
      <${Ring} ring=${ring} node=${node} />
      <dl class="kv">
        <dt>Replication factor</dt>
        <dd>${ring.replication_factor}</dd>
        <dt>Under-replicated</dt>
        <dd class=${ring.under_replicated ? "warn" : ""}>${ring.under_replicated || "none"}</dd>
        <dt>Migrating</dt>
        <dd>${ring.migrating.length || "none"}</dd>
        <dt>Ring epoch</dt>
        <dd>${ring.epoch}</dd>
        <dt class="dim" style="grid-column:1/-1;max-width:17rem;margin-top:.5rem">
          Each circle is one replica. Amber marks replicas on unavailable nodes. Hover over a node
          below to highlight its slots.
        </dt>
      </dl>
    </div>
  `;
}

function RaftMember({ node, role, lag }) {
  const isLagging = lag > 100;
  const meter = html`
    <${Meter}
      value=${1 - lag / 400}
      level=${isLagging ? "warn" : ""}
      label="${lag} entries behind"
    />
  `;
  return html`
    <li>
      <span class="truncate">${node}</span>
      <span class=${role === "leader" ? "strong" : "soft"}>${role}</span>
      ${
        lag
          ? meter
          : html`
              <span />
            `
      }
      <span class="n ${isLagging ? "warn" : "dim"}">
        ${lag == null ? "no response" : lag ? `${lag} behind` : "up to date"}
      </span>
    </li>
  `;
}

// Learners that are up to date are only counted, because there can be hundreds of them.
function RaftGroup({ term, index, members }) {
  const voters = members.filter(({ role }) => role !== "learner").length;
  const listed = members.filter(({ role, lag }) => role !== "learner" || lag > 20);
  const current = members.filter(
    ({ role, lag }) => role === "learner" && lag != null && lag <= 20,
  ).length;
  const learners = html`
    <p class="dim" style="padding:.5rem 0;border-top:1px solid var(--line)">
      ${current} ${current === 1 ? "learner is" : "learners are"} up to date.
    </p>
  `;
  return html`
    <p class="soft" style="margin-bottom:.5rem">
      Term ${term}, index ${formatNumber(index)}. Config and locks require
      ${Math.floor(voters / 2) + 1} of ${voters} voters.
    </p>
    <ul class="raft">
      ${listed.map(
        (member) => html`
          <${RaftMember} ...${member} />
        `,
      )}
    </ul>
    ${current > 0 && learners}
  `;
}

function describeState({ state, incarnation, since }) {
  if (state === "alive") return `is alive (incarnation ${incarnation}).`;
  const outlook =
    state === "suspect"
      ? "It will be declared dead unless it responds."
      : "Its slots are replicated to other nodes.";
  return `has been ${state} for ${formatSeconds((Date.now() - since) / 1000)}. ${outlook}`;
}

function NodeSummary({ node }) {
  const services = node.services.map((service) => service.split(" ")[0]);
  const isDown = ["dead", "stopped"].includes(node.state);
  const forget = html`
    <${ForgetButton} key=${node.id} kind="node" name=${node.name} />
  `;
  const details = html`
    <div style="margin-bottom:2rem">
      <${FailingChecks} checks=${node.checks} />
      ${isDown && forget}
    </div>
  `;
  return html`
    <div class="note ${node.state === "alive" ? "" : "warn"}" style="margin-bottom:1rem">
      <div class="row between wrap">
        <span>
          <b>${node.name}</b>
          ${" "}${describeState(node)}${" "}
          <span class="mono dim">ID ${node.id}</span>
        </span>
        <span class="row gap">
          <a class="link" href="#/logs?node=${node.name}">Logs</a>
          ${services.map(
            (name) => html`
              <a class="link" href="#/services/${name}">${name}</a>
            `,
          )}
        </span>
      </div>
    </div>
    ${(isDown || node.checks.length > 0) && details}
  `;
}

function CpuLoad({ load }) {
  if (load == null)
    return html`
      <span class="dim">–</span>
    `;
  const level = load > 0.85 ? "warn" : "";
  return html`
    <span class="row">
      <span class="grow"><${Meter} value=${load} level=${level} /></span>
      <span class=${level} style="width:2.25rem;text-align:right">${Math.round(load * 100)}%</span>
    </span>
  `;
}

function NodeRow({ node, selected, onHover }) {
  const { name, state, raft_role, memory_bytes, uptime_s } = node;
  const level = useHealth("node")(name);
  return html`
    <tr
      class="go ${selected ? "on" : ""}"
      onPointerEnter=${() => onHover(name)}
      onPointerLeave=${() => onHover(null)}
    >
      <td>
        <span class="row nowrap">
          <${StatusIcon} status=${{ alive: level, stopped: "left" }[state] ?? state} />
          <a
            class="cover"
            aria-current=${selected ? "true" : undefined}
            href=${selected ? "#/nodes" : `#/nodes/${name}`}
          >
            ${name}
          </a>
          ${
            state !== "alive" &&
            html`
              <span class="warn">${state}</span>
            `
          }
          ${
            node.checks.length > 0 &&
            html`
              <span class="warn mid">failing checks</span>
            `
          }
        </span>
      </td>
      <td class="wide mono dim">${node.address}</td>
      <td>
        ${
          node.services.join(", ") ||
          html`
            <${None} />
          `
        }
      </td>
      <td class="mid">${node.zone}</td>
      <td class="wide">
        ${
          raft_role === "leader"
            ? html`
                <b>leader</b>
              `
            : html`
                <span class="soft">${raft_role}</span>
              `
        }
      </td>
      <td class="mid"><${CpuLoad} load=${node.cpu} /></td>
      <td class="n mid">${memory_bytes == null ? "–" : formatBytes(memory_bytes)}</td>
      <td class="n wide">${node.slots}</td>
      <td class="n">${uptime_s == null ? "–" : formatSeconds(uptime_s)}</td>
    </tr>
  `;
}

function Members({ nodes, ring, raft }) {
  const [, selected] = useRoute().parts;
  const [hovered, setHovered] = useState(null);
  const selectedNode = nodes.find(({ name }) => name === selected);
  const failedFirst = nodes.toSorted((a, b) => (a.state === "alive") - (b.state === "alive"));
  const renderNode = (node) => html`
    <${NodeRow}
      key=${node.name}
      node=${node}
      selected=${node.name === selected}
      onHover=${setHovered}
    />
  `;
  return html`
    <div class="half">
      <section class="sec">
        <h2>Ring ownership</h2>
        <${RingOwnership} ring=${ring} node=${hovered ?? selected} />
      </section>
      <section class="sec">
        <h2>Raft group</h2>
        ${
          raft &&
          html`
            <${RaftGroup} ...${raft} />
          `
        }
      </section>
    </div>
    <div style="margin-top:2rem">
      ${
        selectedNode &&
        html`
          <${NodeSummary} node=${selectedNode} />
        `
      }
      <section class="sec">
        <table>
          <thead>
            <tr>
              <th>Node</th>
              <th class="wide">Address</th>
              <th>Services</th>
              <th class="mid">Zone</th>
              <th class="wide">Raft role</th>
              <th class="mid" style="width:9rem">CPU</th>
              <th class="n mid">Memory</th>
              <th class="n wide">Slots</th>
              <th class="n">Uptime</th>
            </tr>
          </thead>
          <tbody>${failedFirst.map(renderNode)}</tbody>
        </table>
      </section>
    </div>
  `;
}

// Each slot has its replica set, followed by the next one while it is migrating.
function ringOf({ data: { epoch, slots, under_replicated } }) {
  const nodes = [...new Set(slots.flatMap(([owners = []]) => owners))];
  const owners = slots.map(([names = []]) => names.map((name) => nodes.indexOf(name)));
  return {
    epoch,
    nodes,
    owners,
    slots: slots.length,
    replication_factor: Math.max(0, ...owners.map(({ length }) => length)),
    migrating: slots.filter(({ length }) => length > 1),
    under_replicated,
    fully_replicated: slots.length - under_replicated,
  };
}

export default function Nodes() {
  const reply = useApi("/nodes");
  const ring = useApi("/ring?slots=true", ringOf);
  const raft = useApi("/raft");
  return html`
    <${Page} title="Nodes" reply=${reply} missingNote="Showing their last reported load">
      ${(nodes) => html`
        <${Members} nodes=${nodes} ring=${ring.data} raft=${raft.data} />
      `}
    <//>
  `;
}
