// A consumer group: its failing events and dead letters, which can be retried or skipped.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { useScope } from "../context.js";
import { formatAge, formatNumber } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { Dialog, EmptyState, ErrorMessage, LoadWarning, NodeLink, None } from "../widgets.js";

const MAX_LAG = 10000; // Nodes stop counting lag at this value.
const MAX_LISTED = 50;

export const formatLag = (lag) => `${lag >= MAX_LAG ? "over " : ""}${formatNumber(lag)}`;

export function ConsumerLinks({ consumers }) {
  if (!consumers.length)
    return html`
      <span class="warn">none</span>
    `;
  return consumers.map(
    (node, i) => html`
      ${i > 0 && ", "}
      <${NodeLink} name=${node} />
    `,
  );
}

function Failure({ failure, actions }) {
  const { id, topic, key, event_id, attempts, time, error, trace, origin } = failure;
  const payload = failure.is_available
    ? html`
        <pre class="code wrap break" tabindex="0">${failure.value_json}</pre>
      `
    : html`
        <span class="dim">The event has expired or is unavailable.</span>
      `;
  return html`
    <article class="failure" aria-label="Event ${event_id || id}">
      <dl class="kv">
        <dt>Event</dt>
        <dd>
          <span class="mono">${event_id || id}</span>
          ${topic && ` on ${topic}`}${origin && `, published by ${origin}`}
        </dd>
        <dt>Key</dt>
        <dd class="mono">
          ${
            key ||
            html`
              <${None} />
            `
          }
        </dd>
        <dt>Attempts</dt>
        <dd>${formatNumber(attempts)}${time > 0 && `, last failure ${formatAge(1000 * time)}`}</dd>
        <dt>Last error</dt>
        <dd class="mono error">${error}</dd>
        <dt>Payload</dt>
        <dd>${payload}</dd>
      </dl>
      <div class="row">
        ${actions}
        ${
          trace &&
          html`
            <a class="link" href="#/traces/${trace}">Open trace</a>
          `
        }
      </div>
    </article>
  `;
}

function SkipDialog({ group, failure, isDead, onSkip, onClose }) {
  const title = `${isDead ? "Discard" : "Skip"} event ${failure.event_id || failure.id}`;
  const keep = html`
    <button class="btn" onClick=${() => onSkip(true)}>Move to dead letters</button>
  `;
  return html`
    <${Dialog} label=${title} onClose=${onClose}>
      <div class="stack" style="padding:1.25rem">
        <h2 class="break">${title}</h2>
        <p>The consumer group ${group} will never handle this event.</p>
        ${
          !isDead &&
          html`
            <p>
              The group moves on to the next event with the same key. If you may want to retry this
              one later, move it to the dead letters instead.
            </p>
          `
        }
        <div class="row" style="justify-content:flex-end;flex-wrap:wrap">
          <button class="btn" onClick=${onClose}>Cancel</button>
          ${!isDead && keep}
          <button class="btn primary" onClick=${() => onSkip(false)}>
            ${isDead ? "Discard dead letter" : "Skip event"}
          </button>
        </div>
      </div>
    <//>
  `;
}

function DiscardAllDialog({ group, onDiscard, onClose }) {
  return html`
    <${Dialog} label="Discard all dead letters" onClose=${onClose}>
      <div class="stack" style="padding:1.25rem">
        <h2>Discard all dead letters</h2>
        <p>The consumer group ${group} will never handle these events, listed here or not.</p>
        <div class="row" style="justify-content:flex-end;flex-wrap:wrap">
          <button class="btn" onClick=${onClose}>Cancel</button>
          <button class="btn primary" onClick=${onDiscard}>Discard dead letters</button>
        </div>
      </div>
    <//>
  `;
}

function Failures({ group, count, isDead }) {
  const path = `/groups/${encodeURIComponent(group)}`;
  const list = useApi(`${path}/${isDead ? "dead-letters" : "failing"}?limit=${MAX_LISTED}`);
  const canWrite = useScope("microos:event:write");
  const [skipping, setSkipping] = useState(null);
  const [isDiscarding, setDiscarding] = useState(false);
  const [{ pending, outcome, error }, setRequest] = useState({});

  const send = ({ id, event_id }, action, body, done) => {
    setSkipping(null);
    setRequest({ pending: true });
    api.send("POST", `${path}/events/${id}/${action}`, body).then(
      ({ data }) => {
        const result = data.changed ? done : "needed no further action";
        setRequest({ outcome: `Event ${event_id || id} ${result}.` });
        list.retry();
      },
      (error) => setRequest({ error }),
    );
  };
  const skip = (dead_letter) => {
    const done = dead_letter
      ? "will become a dead letter"
      : isDead
        ? "was discarded"
        : "was skipped";
    send(skipping, "skip", { dead_letter }, done);
  };
  const discardAll = () => {
    setDiscarding(false);
    setRequest({ pending: true });
    api.send("DELETE", `${path}/dead-letters`).then(
      ({ data }) => {
        setRequest({ outcome: `Dead letters discarded: ${formatNumber(data.count)}.` });
        list.retry();
      },
      (error) => setRequest({ error }),
    );
  };
  const renderFailure = (failure) => {
    const retry = () => send(failure, "retry", {}, "will be redelivered");
    const actions = html`
      <button class="btn" disabled=${pending} onClick=${retry}>Retry now</button>
      <button class="btn" disabled=${pending} onClick=${() => setSkipping(failure)}>
        ${isDead ? "Discard" : "Skip"}
      </button>
    `;
    return html`
      <${Failure} key=${failure.id} failure=${failure} actions=${canWrite && actions} />
    `;
  };
  const title = isDead ? "Dead letters" : "Failing events";
  const listed = list.data?.length;
  let note = "";
  if (listed < count) note = `Showing ${listed} of ${formatNumber(count)}. `;
  if (listed === 0 && !count) note = "None.";
  if (listed && !canWrite)
    note += "To retry or skip events, log in with the scope microos:event:write.";
  return html`
    <section class="sec" aria-label=${title}>
      <h2>${title}</h2>
      <${LoadWarning} error=${list.error} />
      ${
        error &&
        html`
          <${ErrorMessage} error=${error} />
        `
      }
      ${
        outcome &&
        html`
          <p class="note" role="status">${outcome}</p>
        `
      }
      ${
        note &&
        html`
          <p class="dim">${note}</p>
        `
      }
      ${
        isDead &&
        canWrite &&
        (count > 1 || count > listed) &&
        html`
          <div class="row">
            <button class="btn" disabled=${pending} onClick=${() => setDiscarding(true)}>
              Discard all
            </button>
          </div>
        `
      }
      ${list.data?.map(renderFailure)}
      ${
        isDiscarding &&
        html`
          <${DiscardAllDialog}
            group=${group}
            onDiscard=${discardAll}
            onClose=${() => setDiscarding(false)}
          />
        `
      }
      ${
        skipping &&
        html`
          <${SkipDialog}
            group=${group}
            failure=${skipping}
            isDead=${isDead}
            onSkip=${skip}
            onClose=${() => setSkipping(null)}
          />
        `
      }
    </section>
  `;
}

export function ConsumerGroup({ name }) {
  const reply = useApi("/groups");
  const renderData = (groups) => {
    const group = groups.find((each) => each.name === name);
    if (!group) {
      return html`
        <${EmptyState} title="Not found">
          This consumer group doesn't exist, or you aren't allowed to read its topics.
        <//>
      `;
    }
    return html`
      <div class="stack" style="gap:1.5rem">
        <dl class="kv">
          <dt>Service</dt>
          <dd><a class="link" href="#/services/${group.service}">${group.service}</a></dd>
          <dt>Topics</dt>
          <dd class="mono">${group.patterns.join(", ")}</dd>
          <dt>Consumers</dt>
          <dd><${ConsumerLinks} consumers=${group.consumers} /></dd>
          <dt>Lag</dt>
          <dd>${formatLag(group.lag)}</dd>
        </dl>
        <${Failures} group=${name} count=${group.failing} />
        <${Failures} group=${name} count=${group.dead_letters} isDead />
      </div>
    `;
  };
  return html`
    <${Page} title=${name} parent=${["Events", "#/events"]} reply=${reply}>${renderData}<//>
  `;
}
