// The service map: a layered graph of the calls and events between services and peerings.
import { useState } from "preact/hooks";
import { useWidth } from "../charts.js";
import {
  errorLevel,
  formatMs,
  formatNumber,
  formatPercent,
  formatRate,
  formatSeconds,
} from "../format.js";
import { html } from "../html.js";

const BOX_HEIGHT = 46;
const ROW_HEIGHT = 118;

const worstFirst = (a, b) => b.error_rate - a.error_rate || b.rate - a.rate;
const isPeeringName = (name) => name.startsWith("peering ");

// Adds a box for each peering and topic, named "topic NAME" because a service can't have a space in
// its name. All of a service's subscriptions to one topic share an edge.
function withTopics({ services, edges, topics = [], peerings = [] }) {
  const idle = { rate: 0, error_rate: 0, isEvent: true };
  const graph = { services: [...services], edges: [...edges] };
  graph.services.push(...peerings.map((each) => ({ ...each, rate: 0, isPeering: true })));
  for (const { name: topic, publishers, subscribers } of topics) {
    const name = `topic ${topic}`;
    const healthOf = (list) => (list.some(({ health }) => health !== "ok") ? "warn" : "ok");
    graph.services.push({ ...idle, name, topic, subscribers, health: healthOf(subscribers) });
    graph.edges.push(...publishers.map((from) => ({ ...idle, from, to: name })));
    for (const to of new Set(subscribers.map(({ service }) => service))) {
      const own = subscribers.filter(({ service }) => service === to);
      const groups = own.map(({ group }) => group).filter(Boolean);
      graph.edges.push({ ...idle, from: name, to, groups, health: healthOf(own) });
    }
  }
  return graph;
}

// Returns the edges that close a cycle, such as when a service subscribes to its own events.
function findBackEdges({ services, edges }) {
  const [back, visited, path] = [new Set(), new Set(), new Set()];
  const visit = (name) => {
    if (visited.has(name)) return;
    visited.add(name);
    path.add(name);
    for (const edge of edges.filter(({ from }) => from === name)) {
      if (path.has(edge.to)) back.add(edge);
      else visit(edge.to);
    }
    path.delete(name);
  };
  const isSource = ({ name }) => !edges.some(({ to }) => to === name);
  for (const { name } of [...services.filter(isSource), ...services]) visit(name);
  return back;
}

// Reduces a large map to `limit` services: the unhealthy or else the busiest, and their neighbors.
// Peerings are always shown.
function reduceMap({ services, edges }, limit) {
  if (services.length <= limit) return { services, edges };
  const unhealthy = services.filter(({ health }) => health !== "ok");
  const busiest = services.toSorted((a, b) => b.rate - a.rate).slice(0, 4);
  const seeds = (unhealthy.length ? unhealthy : busiest).slice(0, limit);
  const peerings = services.filter(({ isPeering }) => isPeering);
  const keep = new Set([...seeds, ...peerings].map(({ name }) => name));
  for (const { from, to } of edges.toSorted(worstFirst)) {
    if (keep.size < limit && keep.has(from) !== keep.has(to)) keep.add(from).add(to);
  }
  return {
    services: services.filter(({ name }) => keep.has(name)),
    edges: edges.filter(({ from, to }) => keep.has(from) && keep.has(to)),
  };
}

// Arranges the services in layers from callers to dependencies, and orders each layer to shorten
// the edges. With `useLanes`, an edge that crosses a layer gets a narrow lane in it, named
// ~EDGE~LAYER, so that it passes between the boxes.
function assignLayers({ services, edges }, useLanes) {
  const depth = Object.fromEntries(services.map(({ name }) => [name, 0]));
  for (let round = 0; round < services.length; round++) {
    for (const { from, to } of edges) {
      if (from !== to && depth[to] <= depth[from] && depth[from] < services.length) {
        depth[to] = depth[from] + 1;
      }
    }
  }
  const byDepth = [];
  for (const { name } of services) (byDepth[depth[name]] ||= []).push(name);

  const routes = edges.map(({ from, to }, i) => {
    const lanes = [];
    for (let d = depth[from] + 1; useLanes && d < depth[to]; d++) {
      const lane = `~${i}~${d}`;
      lanes.push(lane);
      (byDepth[d] ||= []).push(lane);
    }
    return [from, ...lanes, to];
  });
  const neighbors = {};
  for (const route of routes) {
    route.slice(1).forEach((name, i) => {
      (neighbors[name] ||= []).push(route[i]);
      (neighbors[route[i]] ||= []).push(name);
    });
  }

  const layers = byDepth.filter(Boolean);
  const barycenter = (name, ownLayer) => {
    const positions = (neighbors[name] ?? []).map((other) => {
      const layer = layers.find((names) => names.includes(other));
      return layer === ownLayer ? 0.5 : (layer.indexOf(other) + 0.5) / layer.length;
    });
    return positions.length ? positions.reduce((a, b) => a + b) / positions.length : 0.5;
  };
  for (let round = 0; round < 6; round++) {
    for (const layer of layers) layer.sort((a, b) => barycenter(a, layer) - barycenter(b, layer));
  }
  return { layers, routes };
}

const sizeOf = (name) => (name.startsWith("~") ? 0.35 : 1);
const sizeOfLayer = (layer) => layer.reduce((sum, name) => sum + sizeOf(name), 0);
const rowsOfFour = (layer) =>
  Array.from({ length: Math.ceil(layer.length / 4) }, (_, i) => layer.slice(i * 4, i * 4 + 4));

// Returns the size of the map, the top left corner of each box, and the SVG path of each edge.
function layOut(graph, width, vertical) {
  // An edge that closes a cycle is laid out in reverse, and its arrowhead shows the direction.
  const backEdges = findBackEdges(graph);
  const edges = graph.edges.map((e) => (backEdges.has(e) ? { from: e.to, to: e.from } : e));
  const { layers: columns, routes } = assignLayers({ ...graph, edges }, !vertical);
  const layers = vertical ? columns.flatMap(rowsOfFour) : columns;
  const largest = Math.max(...layers.map(sizeOfLayer));
  const boxWidth = vertical
    ? Math.min(104, (width - 8 * (largest - 1)) / largest - 1)
    : Math.max(92, Math.min(148, (width - (layers.length - 1) * 112) / layers.length));
  const height = vertical
    ? Math.max(0, layers.length * ROW_HEIGHT - 60)
    : Math.max(250, largest * (largest > 6 ? 62 : 84));

  const corners = {};
  layers.forEach((layer, depth) => {
    let before = 0;
    for (const name of layer) {
      const share = (before + sizeOf(name) / 2) / sizeOfLayer(layer);
      before += sizeOf(name);
      corners[name] = vertical
        ? {
            x: Math.max(0, Math.min(width - boxWidth, share * width - boxWidth / 2)),
            y: depth * ROW_HEIGHT + 2,
          }
        : {
            x: (depth / Math.max(1, layers.length - 1)) * (width - boxWidth - 4) + 2,
            y: share * height - BOX_HEIGHT / 2,
          };
    }
  });

  const exitOf = ({ x, y }) =>
    vertical ? [x + boxWidth / 2, y + BOX_HEIGHT] : [x + boxWidth, y + BOX_HEIGHT / 2];
  const entryOf = ({ x, y }) => (vertical ? [x + boxWidth / 2, y] : [x, y + BOX_HEIGHT / 2]);
  const curve = ([x1, y1], [x2, y2]) => {
    const [dx, dy] = vertical ? [0, (y2 - y1) / 2] : [Math.min(90, (x2 - x1) / 2), 0];
    return `${x1},${y1}C${x1 + dx},${y1 + dy} ${x2 - dx},${y2 - dy} ${x2},${y2}`;
  };
  const paths = routes.map((route) => {
    const stops = route.map((name) => corners[name]);
    const curves = stops.slice(1).map((stop, i) => curve(exitOf(stops[i]), entryOf(stop)));
    return `M${curves.join("L")}`;
  });
  const hasLabels = !vertical && (width - boxWidth * layers.length) / (layers.length - 1) > 100;
  return { height, boxWidth, corners, paths, backEdges, hasLabels };
}

function ServiceBox({ service, corner: { x, y }, width, vertical, dimmed, onActive }) {
  const { name, health, topic, isPeering, state } = service;
  const rate = formatRate(service.rate);
  const latency = formatMs(service.p99_ms);
  let href = `#/services/${name}`;
  let label = `${name}: ${rate}, error rate ${formatPercent(service.error_rate)}`;
  let details = vertical ? rate : width < 120 ? latency : `${rate} · ${latency}`;
  if (topic) {
    const { subscribers } = service;
    const worst = subscribers.find((each) => each.health !== "ok");
    const lag = Math.max(...subscribers.map((each) => each.lag));
    href = topic.includes("*") ? "#/events" : `#/events/${encodeURIComponent(topic)}`;
    if (worst) href = `#/events/groups/${encodeURIComponent(worst.group)}`;
    details = lag ? `lag ${formatNumber(lag)}` : "topic";
    const names = subscribers.map((each) => each.group || each.service);
    label = `${topic}: ${details}, consumed by ${names.join(", ")}`;
  }
  if (isPeering) {
    const roundTrip = service.latency != null && formatMs(1000 * service.latency);
    const lag = service.lag != null && `lag ${formatSeconds(service.lag)}`;
    href = "#/services";
    details = [roundTrip, lag].filter(Boolean).join(", ");
    label = `${name}: ${state}${details && `, ${details}`}`;
  }
  const room = Math.floor((width - 14) / 7.4); // Characters
  const fullTitle = topic ?? name;
  const title = fullTitle.length > room ? `${fullTitle.slice(0, room - 1)}…` : fullTitle;
  return html`
    <a
      href=${href}
      class="${health === "ok" ? "" : health} ${dimmed ? "off" : ""}"
      onPointerEnter=${() => onActive(name)}
      onPointerLeave=${() => onActive(null)}
      onFocus=${() => onActive(name)}
      onBlur=${() => onActive(null)}
    >
      <title>${label}</title>
      <rect class="box" x=${x} y=${y} width=${width} height=${BOX_HEIGHT} rx=${topic ? 14 : 4} />
      <text x=${x + 10} y=${y + (isPeering ? 15 : 19)} font-weight="600">${title}</text>
      ${
        isPeering &&
        html`
          <text class="s" x=${x + 10} y=${y + 28}>${state}</text>
        `
      }
      <text class="s" x=${x + 10} y=${y + (isPeering ? 40 : 35)}>${details}</text>
    </a>
  `;
}

export function ServiceMap({ data, showAll }) {
  const [ref, width] = useWidth(700);
  const [active, setActive] = useState(null); // The service that is hovered or focused.
  const vertical = width < 560;
  const graph = showAll ? withTopics(data) : reduceMap(withTopics(data), vertical ? 7 : 10);
  const { height, boxWidth, corners, paths, backEdges, hasLabels } = layOut(graph, width, vertical);
  const activeEdges = graph.edges.filter(({ from, to }) => from === active || to === active);
  const related = new Set([active, ...activeEdges.flatMap(({ from, to }) => [from, to])]);

  // A service has room for one label above it, which goes to the edge of its worst caller.
  const worstCalls = new Map(
    graph.edges
      .filter((edge) => !edge.isEvent || edge.groups?.length)
      .toSorted(worstFirst)
      .reverse()
      .map((e) => [e.to, e]),
  );
  const isLabeled = (edge) => {
    if (edge.isEvent && !edge.groups?.length) return false;
    if (edge.from === active) return true;
    const isForwarded = edge.rate > 0 && [edge.from, edge.to].some(isPeeringName);
    const isNotable = edge.isEvent || isForwarded || errorLevel(edge.error_rate);
    const isRelevant = active ? edge.to === active : isNotable;
    return isRelevant && worstCalls.get(edge.to) === edge;
  };

  const renderEdge = (edge, i) => {
    const dimmed = active && !activeEdges.includes(edge);
    const kind = edge.isEvent ? `events ${edge.health ?? ""}` : errorLevel(edge.error_rate);
    const arrow =
      backEdges.has(edge) && edge.from !== edge.to ? "marker-start" : edge.isEvent && "marker-end";
    return html`
      <path
        ...${arrow && { [arrow]: "url(#arrow)" }}
        class="e ${kind} ${dimmed ? "off" : ""}"
        d=${paths[i]}
        stroke-width=${Math.max(1, Math.log2(edge.rate || 1) / 1.8).toFixed(1)}
      />
    `;
  };
  const renderBox = (service) => html`
    <${ServiceBox}
      key=${service.name}
      service=${service}
      corner=${corners[service.name]}
      width=${boxWidth}
      vertical=${vertical}
      dimmed=${active && !related.has(service.name)}
      onActive=${setActive}
    />
  `;
  const renderLabel = ({ from, to, rate, error_rate, p50_ms, groups, health }) => {
    const { x, y } = corners[to];
    const level = groups ? health : errorLevel(error_rate);
    const caller = active && from !== active && `${from}: `;
    const quality = level ? `${formatPercent(error_rate)} errors` : formatMs(p50_ms);
    return html`
      <text class="lab ${level}" x=${x + boxWidth} y=${y - 5} text-anchor="end">
        ${groups ? `group ${groups.join(", ")}` : `${caller || ""}${formatRate(rate)}, ${quality}`}
      </text>
    `;
  };
  return html`
    <div ref=${ref}>
      <svg
        class="map"
        width="100%"
        height=${height}
        viewBox="0 0 ${width} ${height}"
        role="group"
        aria-label="Service map"
      >
        <marker
          id="arrow"
          viewBox="0 0 8 8"
          refX="8"
          refY="4"
          markerWidth="7"
          markerHeight="7"
          markerUnits="userSpaceOnUse"
          orient="auto-start-reverse"
        >
          <path d="M0 0L8 4L0 8Z" />
        </marker>
        ${graph.edges.map(renderEdge)} ${graph.services.map(renderBox)}
        ${hasLabels && graph.edges.filter(isLabeled).map(renderLabel)}
      </svg>
      ${
        data.topics_error &&
        html`
          <p class="note warn">${data.topics_error}</p>
        `
      }
    </div>
  `;
}
