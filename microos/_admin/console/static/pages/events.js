// Events: the topics, and for one topic its consumer groups and latest events.
import { useHealth, useRoute } from "../context.js";
import { formatJson, formatNumber, formatTime } from "../format.js";
import { html } from "../html.js";
import { exact } from "../json.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { EmptyState, PickList, StatusIcon } from "../widgets.js";
import { ConsumerGroup, ConsumerLinks, formatLag } from "./consumer-group.js";

function GroupRow({ group }) {
  const { name, consumers, failing, dead_letters, lag } = group;
  const level = useHealth("group")(name);
  return html`
    <tr>
      <td>
        <span class="row">
          <${StatusIcon} status=${level ?? (consumers.length ? "alive" : "left")} />
          <a class="link strong" href="#/events/groups/${encodeURIComponent(name)}">${name}</a>
        </span>
      </td>
      <td class="mid soft"><${ConsumerLinks} consumers=${consumers} /></td>
      <td class="n ${failing ? "warn strong" : ""}">${formatNumber(failing)}</td>
      <td class="n ${dead_letters ? "warn strong" : ""}">${formatNumber(dead_letters)}</td>
      <td class="n">${formatLag(lag)}</td>
    </tr>
  `;
}

function Groups({ groups }) {
  if (!groups.length)
    return html`
      <p class="dim">This topic has no consumer groups.</p>
    `;
  const renderWarning = ({ name }) => html`
    <p class="note warn" style="margin-top:.75rem">
      <b>${name}</b>
      ${" "}has no active consumers. Its lag grows until one starts.
    </p>
  `;
  return html`
    <table>
      <thead>
        <tr>
          <th>Group</th>
          <th class="mid">Consumers</th>
          <th class="n">Failing</th>
          <th class="n">Dead letters</th>
          <th class="n">Lag</th>
        </tr>
      </thead>
      <tbody>
        ${groups.map(
          (group) => html`
            <${GroupRow} group=${group} />
          `,
        )}
      </tbody>
    </table>
    ${groups.filter(({ consumers }) => !consumers.length).map(renderWarning)}
  `;
}

function EventRow({ event }) {
  const time = formatTime(Date.parse(event.time));
  const traceId = event.traceparent?.split("-")[1];
  const traceLink = html`
    <a class="link" href="#/traces/${traceId}" aria-label="Open the trace from ${time}">Open</a>
  `;
  return html`
    <tr>
      <td class="dim nowrap">${time}</td>
      <td class="mono mid">${event.partitionkey}</td>
      <td class="mono soft break">
        ${formatJson(exact(event, "data") ?? event.data_base64 ?? null, 0)}
      </td>
      <td class="mid">${event.source}</td>
      <td class="n">${traceId && traceLink}</td>
    </tr>
  `;
}

const cloudEventsOf = (body) => body;

function Topic({ name, groups = [] }) {
  const query = new URLSearchParams({ topic: name, limit: 50, reverse: true });
  const { data } = useApi(`/events?${query}`, cloudEventsOf);
  return html`
    <div class="stack" style="gap:1.5rem">
      <section class="sec">
        <h2>Consumer groups for ${name}</h2>
        <${Groups} groups=${groups} />
      </section>
      <section class="sec">
        <h2>Latest events</h2>
        <table>
          <thead>
            <tr>
              <th>Time</th>
              <th class="mid">Key</th>
              <th>Value</th>
              <th class="mid">Publisher</th>
              <th class="n">Trace</th>
            </tr>
          </thead>
          <tbody>
            ${data?.map(
              (event) => html`
                <${EventRow} key=${event.sequence} event=${event} />
              `,
            )}
          </tbody>
        </table>
      </section>
    </div>
  `;
}

function TopicBrowser({ streams, idle_groups, searched }) {
  const [, selected] = useRoute().parts;
  const levelOf = useHealth("group");
  if (!streams.length) {
    const example = `microos event publish order.placed '{"id": "o-1"}'`;
    return html`
      <${EmptyState} title="No events yet" example=${example}>
        Topics appear here once an event is published to them.
      <//>
    `;
  }
  const name = selected ?? streams[0].name;
  const topic = streams.find((stream) => stream.name === name);
  const renderBadge = ({ groups, event_count }) => html`
    <span class="row dim" style="font-weight:400">
      ${
        groups.some((group) => levelOf(group.name)) &&
        html`
          <${StatusIcon} status="warn" />
        `
      }
      ${formatNumber(event_count)}
    </span>
  `;
  const idleGroups = html`
    <section class="sec" style="margin-top:1.5rem">
      <h2>Consumer groups without events</h2>
      <${Groups} groups=${idle_groups} />
    </section>
  `;
  return html`
    <div class="pane ${selected ? "picked" : ""}">
      <${PickList}
        label="Topics"
        page="events"
        items=${streams}
        selected=${name}
        badge=${renderBadge}
      >
        <p class="dim" style="padding:0 .5rem .5rem">
          Topics in the last ${formatNumber(searched)} events
        </p>
      <//>
      <div>
        <${Topic} key=${name} name=${name} groups=${topic?.groups} />
        ${idle_groups.length > 0 && idleGroups}
      </div>
    </div>
  `;
}

function Topics() {
  const reply = useApi("/streams");
  const [, selected] = useRoute().parts;
  return html`
    <${Page}
      title=${selected ?? "Events"}
      parent=${selected && ["Events", "#/events"]}
      reply=${reply}
      flush
    >
      ${(data) => html`
        <${TopicBrowser} ...${data} />
      `}
    <//>
  `;
}

export default function Events() {
  const [, section, group] = useRoute().parts;
  return section === "groups" && group
    ? html`
        <${ConsumerGroup} key=${group} name=${group} />
      `
    : html`
        <${Topics} />
      `;
}
