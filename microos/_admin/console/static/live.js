// Live data. The node announces which API resources have changed, and the pages reload them.
import { useEffect, useState } from "preact/hooks";
import * as api from "./api.js";

// Maps each active load function to its resource, which is the first segment of its path.
const loaders = new Map();

function reload(resources) {
  for (const [load, resource] of loaders) {
    if (!resources || resources.includes(resource)) load();
  }
}

// A hidden page closes its stream, because browsers allow only six connections per origin.
export function followChanges() {
  let close = null;
  let missedChanges = false;
  const onChange = (resources) => {
    reload(missedChanges ? null : resources);
    missedChanges = false;
  };
  const onLost = () => {
    missedChanges = true;
    reload();
  };
  const follow = () => {
    if (document.hidden) {
      close?.();
      close = null;
      missedChanges = true;
    } else {
      close ||= api.subscribe("/changes", onChange, onLost);
    }
  };
  document.addEventListener("visibilitychange", follow);
  follow();
}

const dataOf = (body) => body.data;

// Loads `path` and reloads it after every change. Returns { data, meta, error, retry }; the
// previous data stays visible until new data arrives. `select` derives the data from the body.
export function useApi(path, select = dataOf) {
  const [state, setState] = useState({});
  const [attempt, setAttempt] = useState(0);
  useEffect(() => {
    if (!path) return;
    let active = true;
    let loading = false;
    let outdated = false;
    const load = async () => {
      outdated = loading;
      if (loading) return;
      loading = true;
      try {
        const body = await api.get(path);
        if (active) setState({ path, data: select(body), meta: body.meta });
      } catch (error) {
        if (active) setState((old) => ({ ...(old.path === path && old), path, error }));
      }
      loading = false;
      if (active && outdated) load();
    };
    loaders.set(load, path.split(/[/?]/)[1]);
    load();
    return () => {
      active = false;
      loaders.delete(load);
    };
  }, [path, select, attempt]);
  return { ...state, retry: () => setAttempt((n) => n + 1) };
}
