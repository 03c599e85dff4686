// The state that the application shell provides to every view.
import { createContext } from "preact";
import { useContext } from "preact/hooks";

// The response of /cluster, or undefined until it has arrived.
export const ClusterContext = createContext();
export const useCluster = () => useContext(ClusterContext);

// Returns whether the logged-in account has a scope. The node's own token is read-only.
export function useScope(scope) {
  const scopes = useCluster()?.user.scopes ?? [];
  return scopes.includes("microos:admin") || scopes.includes(scope);
}

// The time range of charts and searches, as [seconds, setSeconds].
export const TimeRangeContext = createContext();
export const useTimeRange = () => useContext(TimeRangeContext)[0];

// The parsed URL fragment, which has the form #/VIEW/NAME?FILTERS.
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

export function navigate(hash) {
  location.hash = hash;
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
