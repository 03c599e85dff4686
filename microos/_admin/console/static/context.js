// The state that the application shell provides to every page.
import { createContext } from "preact";
import { useContext } from "preact/hooks";

// The response of /cluster, or undefined until it has arrived.
export const ClusterContext = createContext();
export const useCluster = () => useContext(ClusterContext);

// Returns a function that gives the level of the findings about a subject of one kind, if any.
export function useHealth(kind) {
  const levels = useCluster()?.health?.[kind] ?? {};
  return (name) => (Object.hasOwn(levels, name) ? levels[name] : undefined);
}

// Returns whether the logged-in account has a scope. The node's own token is read-only.
export function useScope(scope) {
  const scopes = useCluster()?.user.scopes ?? [];
  return scopes.includes("microos:admin") || scopes.includes(scope);
}

// The parsed URL fragment, which has the form #/PAGE/NAME?FILTERS.
export const RouteContext = createContext();
export const useRoute = () => useContext(RouteContext);

function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // A URL that was typed by hand may contain a stray percent sign.
  }
}

export function parseRoute(hash) {
  const [path, query = ""] = hash.replace(/^#\/?/, "").split("?");
  return { parts: path.split("/").filter(Boolean).map(decode), query: new URLSearchParams(query) };
}

export const TIME_RANGES = [
  [300, "Last 5 min"],
  [900, "Last 15 min"],
  [3600, "Last hour"],
  [21600, "Last 6 h"],
  [86400, "Last 24 h"],
];
const DEFAULT_RANGE = 900;

const rangeOf = ({ query }) =>
  TIME_RANGES.find(([seconds]) => seconds === Number(query.get("range")))?.[0] ?? DEFAULT_RANGE;

// The time range of charts and searches, in seconds, which is the URL's `range` parameter.
export const useTimeRange = () => rangeOf(useRoute());

export function setTimeRange(seconds) {
  const { query } = parseRoute(location.hash);
  query.delete("range");
  const path = location.hash.split("?")[0] || "#/overview";
  location.hash = withTimeRange(query.size ? `${path}?${query}` : path, Number(seconds));
}

// Adds the time range to a link within the console, unless the link has its own.
export function withTimeRange(hash, seconds = rangeOf(parseRoute(location.hash))) {
  if (seconds === DEFAULT_RANGE || parseRoute(hash).query.has("range")) return hash;
  return `${hash}${hash.includes("?") ? "&" : "?"}range=${seconds}`;
}

export function navigate(hash) {
  location.hash = withTimeRange(hash);
}

// Returns the filters in the URL, and a function that sets one. An empty value removes the filter.
export function useFilters() {
  const { parts, query } = useRoute();
  const setFilter = (name, value) => {
    const next = new URLSearchParams(query);
    if (value) next.set(name, value);
    else next.delete(name);
    navigate(`#/${parts[0]}${next.size ? `?${next}` : ""}`);
  };
  return [query, setFilter];
}
