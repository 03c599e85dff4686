// Formatting of numbers, times and stored values.
import { stringify } from "./json.js";

const INVISIBLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

// Replaces control characters and bidirectional overrides with their escape sequences.
export const printable = (text) =>
  text.replace(INVISIBLE, (c) => "\\u" + c.charCodeAt(0).toString(16).padStart(4, "0"));

// The result is still valid JSON, because an escape sequence means the same as its character.
export const formatJson = (value, indent = 2) => printable(stringify(value, indent));

export const formatValue = (value) => (typeof value === "string" ? value : formatJson(value, 0));

const grouped = new Intl.NumberFormat("en");
export const formatNumber = (n) => grouped.format(n);

export function formatRate(rate) {
  if (rate == null) return "–";
  if (rate >= 10 || rate === 0) return `${formatNumber(Math.round(rate))}/s`;
  return rate < 0.05 ? "<0.1/s" : `${rate.toFixed(1)}/s`;
}

export function formatMs(ms) {
  if (ms == null) return "–";
  if (ms >= 1000) return `${+(ms / 1000).toFixed(2)} s`;
  if (ms >= 10) return `${Math.round(ms)} ms`;
  return `${+(ms < 1 ? ms.toPrecision(1) : ms.toFixed(1))} ms`;
}

export function formatPercent(ratio) {
  if (ratio == null) return "–";
  if (ratio === 0) return "0%";
  return ratio < 0.0005 ? "<0.1%" : `${(ratio * 100).toFixed(ratio >= 0.1 ? 0 : 1)}%`;
}

export function formatBytes(bytes) {
  if (bytes >= 2 ** 30) return `${(bytes / 2 ** 30).toFixed(1)} GiB`;
  if (bytes >= 2 ** 20) return `${(bytes / 2 ** 20).toFixed(bytes < 1e8 ? 1 : 0)} MiB`;
  return bytes >= 1024 ? `${Math.round(bytes / 1024)} KiB` : `${bytes} B`;
}

export function formatTime(time, withMs) {
  const clock = new Date(time).toLocaleTimeString("en-GB");
  return withMs ? `${clock}.${String(time % 1000).padStart(3, "0")}` : clock;
}

export function formatSeconds(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export function formatAge(time) {
  const seconds = (Date.now() - time) / 1000;
  return seconds < 3 ? "now" : `${formatSeconds(seconds)} ago`;
}

// Returns the severity of an error rate, which is also a CSS class.
export function errorLevel(errorRate) {
  if (errorRate >= 0.01) return "error";
  return errorRate >= 0.002 ? "warn" : "";
}
