// Meters, sparklines and line charts.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { formatPercent, formatTime } from "./format.js";
import { html } from "./html.js";

// Returns a ref and the current width of the element that it is attached to.
export function useWidth(initial = 600) {
  const ref = useRef();
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.round(entry.contentRect.width)));
    setWidth(Math.round(ref.current.getBoundingClientRect().width));
    observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return [ref, width || initial];
}

// `value` ranges from 0 to 1.
export function Meter({ value, level, label = `${Math.round(value * 100)}%` }) {
  return html`
    <span class="meter" role="img" aria-label=${label}>
      <i class=${level} style=${{ width: `${Math.min(100, value * 100)}%` }} />
    </span>
  `;
}

// Splits the values at each null, and returns every unbroken run as a list of [x, y] points.
function runsOf(values, x, y) {
  const runs = [];
  values.forEach((value, i) => {
    if (value == null) return;
    if (values[i - 1] == null) runs.push([]);
    runs.at(-1).push([x(i).toFixed(1), y(value).toFixed(1)]);
  });
  return runs;
}

// The final "h0" turns a run of one point into a dot, given a round line cap.
const linePath = (runs) => runs.map((run) => `M${run.join("L")}h0`).join("");

const areaPath = (runs, base) =>
  runs.map((run) => `M${run[0][0]},${base}L${run.join("L")}V${base}Z`).join("");

// The scale extends at least to `min`, so that small values look small.
export function Sparkline({ values, level = "", width = 88, height = 20, min = 0 }) {
  const max = Math.max(min, ...values, 1e-9);
  const x = (i) => (i / (values.length - 1)) * width;
  const y = (value) => height - 1 - (value / max) * (height - 3);
  const runs = runsOf(values, x, y);
  return html`
    <svg
      class="spark"
      width=${width}
      height=${height}
      viewBox="0 0 ${width} ${height}"
      preserveAspectRatio="none"
      aria-hidden="true"
    >
      <path class="area ${level}" d=${areaPath(runs, height)} />
      <path class=${level} d=${linePath(runs)} />
    </svg>
  `;
}

// Returns the text anchor that keeps an axis label inside the plot. `share` ranges from 0 to 1.
export const anchorAt = (share) => (share === 0 ? "start" : share === 1 ? "end" : "middle");

function roundUp(max) {
  const power = 10 ** Math.floor(Math.log10(max || 1));
  return [1, 2, 2.5, 5, 10].map((n) => n * power).find((n) => n >= max);
}

const [LEFT, RIGHT, TOP, BOTTOM] = [46, 4, 20, 18];
const ANNOTATION_WIDTH = 130;

// `series` is a list of { name, color, points }, with points evenly spaced between `from` and
// `to`, where null leaves a gap. `annotations` is a list of { time, label }, newest first.
export function Chart({
  series,
  from,
  to,
  format = String,
  height = 150,
  annotations = [],
  label,
}) {
  const [ref, width] = useWidth();
  const [cursor, setCursor] = useState(null);
  const plotWidth = width - LEFT - RIGHT;
  const last = series[0].points.length - 1;
  const values = series.flatMap(({ points }) => points).filter((value) => value != null);
  const max = roundUp(Math.max(0, ...values) * 1.02);
  const x = (i) => LEFT + (i / last) * plotWidth;
  const y = (value) => TOP + (1 - value / max) * (height - BOTTOM - TOP);
  const timeAt = (i) => from + (i / last) * (to - from);
  const clamp = (i) => Math.max(0, Math.min(last, i));

  const onPointerMove = (event) => {
    const offset = event.clientX - ref.current.getBoundingClientRect().left - LEFT;
    setCursor(clamp(Math.round((offset / plotWidth) * last)));
  };
  const onKeyDown = (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    setCursor((i) => clamp((i ?? last) + step));
  };

  const formatTick = (value) => {
    if (!value) return "0";
    return format === formatPercent ? `${+(value * 100).toPrecision(2)}%` : format(value);
  };
  const valueAxis = [0, max / 2, max].map(
    (value) => html`
      <line class="g" x1=${LEFT} x2=${width - RIGHT} y1=${y(value)} y2=${y(value)} />
      <text x=${LEFT - 6} y=${y(value) + 4} text-anchor="end">${formatTick(value)}</text>
    `,
  );
  const noData = html`
    <line class="g" x1=${LEFT} x2=${width - RIGHT} y1=${y(0)} y2=${y(0)} />
    <text x=${x(last / 2)} y=${y(max / 2)} text-anchor="middle">No data in this time range</text>
  `;
  const timeAxis = (width > 420 ? [0, 1 / 3, 2 / 3, 1] : [0, 1]).map(
    (share) => html`
      <text x=${x(share * last)} y=${height - 3} text-anchor=${anchorAt(share)}>
        ${formatTime(timeAt(share * last)).slice(0, 5)}
      </text>
    `,
  );
  const marks = annotations
    .filter(({ time }) => time > from && time < to)
    .map(({ time, label }) => ({ at: LEFT + ((time - from) / (to - from)) * plotWidth, label }))
    .map(({ at, label }, i, all) => {
      const overlaps = i > 0 && all[i - 1].at - at < ANNOTATION_WIDTH;
      const caption = html`
        <text class="marklab" x=${at - 5} y=${TOP - 8} text-anchor="end">
          ${label.slice(0, 20)}
        </text>
      `;
      return html`
        <line class="mark" x1=${at} x2=${at} y1=${TOP - 16} y2=${y(0)} />
        ${!overlaps && at > LEFT + ANNOTATION_WIDTH && caption}
      `;
    });
  const lines = series.map(
    ({ color, points }) => html`
      <path class="l" stroke=${color} d=${linePath(runsOf(points, x, y))} />
    `,
  );
  const renderDot = ({ color, points }) =>
    points[cursor] != null &&
    html`
      <circle cx=${x(cursor)} cy=${y(points[cursor])} r="3" fill=${color} />
    `;
  const crosshair =
    cursor != null &&
    html`
      <line class="cur" x1=${x(cursor)} x2=${x(cursor)} y1=${TOP} y2=${y(0)} />
      ${series.map(renderDot)}
    `;
  const legend = series.map(
    ({ name, color, points }) => html`
      <span>
        <i style=${{ background: color }} />
        ${name}${" "}
        <b>${format(points[cursor ?? last])}</b>
      </span>
    `,
  );
  const latest = series.map(({ name, points }) => `${name} ${format(points.at(-1))}`).join(", ");

  return html`
    <figure class="chart" ref=${ref}>
      <div class="legend" aria-live="off">
        ${legend}
        ${
          cursor != null &&
          html`
            <span class="dim">at ${formatTime(timeAt(cursor))}</span>
          `
        }
      </div>
      <svg
        height=${height}
        viewBox="0 0 ${width} ${height}"
        tabindex="0"
        role="img"
        aria-label="${label || "Chart"}. Latest values: ${latest}. Arrow keys move the cursor."
        onPointerMove=${onPointerMove}
        onPointerLeave=${() => setCursor(null)}
        onKeyDown=${onKeyDown}
        onBlur=${() => setCursor(null)}
      >
        ${values.length ? valueAxis : noData} ${timeAxis} ${marks} ${lines} ${crosshair}
      </svg>
    </figure>
  `;
}
