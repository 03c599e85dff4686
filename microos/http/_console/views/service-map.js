// The service map: a layered graph of the calls between services.
import { useState } from "preact/hooks";
import { useWidth } from "../charts.js";
import { errorLevel, formatMs, formatPercent, formatRate } from "../format.js";
import { html } from "../html.js";

const BOX_HEIGHT = 46;
const ROW_HEIGHT = 118;

const worstFirst = (a, b) => b.error_rate - a.error_rate || b.rate - a.rate;

// Reduces a large map to `limit` services: the unhealthy or else the busiest, and their neighbors.
function reduceMap({ services, edges }, limit) {
  if (services.length <= limit) return { services, edges };
  const unhealthy = services.filter(({ health }) => health !== "ok");
  const busiest = services.toSorted((a, b) => b.rate - a.rate).slice(0, 4);
  const seeds = (unhealthy.length ? unhealthy : busiest).slice(0, limit);
  const keep = new Set(seeds.map(({ name }) => name));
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
  const { layers: columns, routes } = assignLayers(graph, !vertical);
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
  return { height, boxWidth, corners, paths, hasLabels };
}

function ServiceBox({ service, corner: { x, y }, width, vertical, dimmed, onActive }) {
  const { name, health } = service;
  const rate = formatRate(service.rate);
  const latency = formatMs(service.p99_ms);
  return html`
    <a
      href="#/services/${name}"
      class="${health === "ok" ? "" : health} ${dimmed ? "off" : ""}"
      aria-label="${name}: ${rate}, error rate ${formatPercent(service.error_rate)}"
      onPointerEnter=${() => onActive(name)}
      onPointerLeave=${() => onActive(null)}
      onFocus=${() => onActive(name)}
      onBlur=${() => onActive(null)}
    >
      <rect class="box" x=${x} y=${y} width=${width} height=${BOX_HEIGHT} rx="4" />
      <text x=${x + 10} y=${y + 19} font-weight="600">${name}</text>
      <text class="s" x=${x + 10} y=${y + 35}>
        ${vertical ? rate : width < 120 ? latency : `${rate} · ${latency}`}
      </text>
    </a>
  `;
}

export function ServiceMap({ data, showAll }) {
  const [ref, width] = useWidth(700);
  const [active, setActive] = useState(null); // The service that is hovered or focused.
  const vertical = width < 560;
  const graph = showAll ? data : reduceMap(data, vertical ? 7 : 10);
  const { height, boxWidth, corners, paths, hasLabels } = layOut(graph, width, vertical);
  const activeEdges = graph.edges.filter(({ from, to }) => from === active || to === active);
  const related = new Set([active, ...activeEdges.flatMap(({ from, to }) => [from, to])]);

  // A service has room for one label above it, which goes to the edge of its worst caller.
  const worstCalls = new Map(
    graph.edges
      .toSorted(worstFirst)
      .reverse()
      .map((e) => [e.to, e]),
  );
  const isLabeled = (edge) => {
    if (edge.from === active) return true;
    const isRelevant = active ? edge.to === active : errorLevel(edge.error_rate);
    return isRelevant && worstCalls.get(edge.to) === edge;
  };

  const renderEdge = (edge, i) => {
    const dimmed = active && !activeEdges.includes(edge);
    return html`
      <path
        class="e ${errorLevel(edge.error_rate)} ${dimmed ? "off" : ""}"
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
  const renderLabel = ({ from, to, rate, error_rate, p50_ms }) => {
    const { x, y } = corners[to];
    const level = errorLevel(error_rate);
    const caller = active && from !== active && `${from}: `;
    const quality = level ? `${formatPercent(error_rate)} errors` : formatMs(p50_ms);
    return html`
      <text class="lab ${level}" x=${x + boxWidth} y=${y - 5} text-anchor="end">
        ${caller}${formatRate(rate)}, ${quality}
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
        ${graph.edges.map(renderEdge)} ${graph.services.map(renderBox)}
        ${hasLabels && graph.edges.filter(isLabeled).map(renderLabel)}
      </svg>
    </div>
  `;
}
