// Lists a sample of the latest events, which the operator can filter and freeze, and traces an ID or a key in the database.

import { ask, describeError } from "./api.js";
import { find, make, patch } from "./dom.js";
import { fixBlock } from "./fix.js";
import { clock, dateAndTime, destinationLabel } from "./format.js";
import { exactKey, mark, note, prose, sentence, table, tonedRow } from "./render.js";
import { isStandby, waitingCount } from "./summary.js";

/** @import { Page, SampledEvent, Tone, Trace, TracedEvent } from "./types.js" */

const MAX_EVENTS = 200;

/** @type {Record<SampledEvent["outcome"], {tone: Tone, text: string}>} */
const OUTCOMES = {
  acknowledged: { tone: "good", text: "acknowledged" },
  refused: { tone: "bad", text: "rejected" },
  waits: { tone: "warning", text: "waiting" },
  dropped: { tone: "plain", text: "dropped by a route" },
};

/** @type {Record<string, Tone>} */
const TRACE_TONES = { delivered: "good", parked: "warning", dead_lettered: "warning", unaccounted: "bad" };

const filter = /** @type {HTMLInputElement} */ (find("#filter"));
const outcome = /** @type {HTMLSelectElement} */ (find("#outcome"));

/** @type {SampledEvent[]} The newest event is first. */
let latest = [];
/** @type {SampledEvent[] | null} */
let frozen = null;
let isOnStandby = false;
/** @type {object | null} Identifies the trace whose answer the page awaits. */
let awaitedTrace = null;

filter.oninput = () => displayTrace([]);
outcome.onchange = displayList;
find("#pause").onclick = () => {
  frozen = frozen ? null : latest;
  patch(find("#pause"), [frozen ? "Unfreeze" : "Freeze"]);
  displayList();
};
find("#search").onsubmit = (event) => {
  event.preventDefault();
  if (filter.value && !find("#trace").hidden && !awaitedTrace) trace(filter.value);
};

/** @param {Page} page */
export function displayEvents(page) {
  isOnStandby = isStandby(page);
  latest = [...[...page.events].reverse(), ...latest].slice(0, MAX_EVENTS);
  displayList();
  for (const selector of ["#trace", "#trace-hint"]) find(selector).hidden = Boolean(page.group);

  // The list looks healthy during an outage, because queued events are not in it.
  const count = page.undelivered_events ?? 0;
  find("#backlog").hidden = !count || !page.attention.some((entry) => entry.section === "problems");
  const events = `${waitingCount(count, page)} event${count === 1 ? "" : "s"}`;
  patch(find("#backlog"), [mark("warning"), `Not delivered yet: ${events}. This list omits events that are queued for a sink.`]);
}

function displayList() {
  const words = filter.value.toLowerCase();
  const matches = (/** @type {SampledEvent} */ event) => (!outcome.value || event.outcome === outcome.value)
    && [event.id, event.key, event.event_type, event.destination].some((text) => text.toLowerCase().includes(words));
  const rows = (frozen ?? latest).filter(matches).map(eventRow);
  if (rows.length) return patch(find("#event-list"), [table(["Type", "Key", "Outcome", "Destination", "ID", "Time"], [], rows)]);

  const ownEmptiness = words || outcome.value ? "No matching events" : "No events yet";
  const emptiness = isOnStandby ? "Only the active instance lists the latest events" : ownEmptiness;
  patch(find("#event-list"), [find("#traced").hasChildNodes() ? null : note(emptiness)]);
}

/** @param {SampledEvent} event */
function eventRow(event) {
  const { tone, text } = OUTCOMES[event.outcome];
  const cells = [
    [make("b", {}, event.event_type || "no type"), event.payload === null ? null : make("code", { class: "payload" }, event.payload)],
    event.key && exactKey(event.key),
    make("span", { title: event.why || null }, mark(tone), text),
    destinationLabel(event.destination),
    make("code", { class: "id note clipped", title: event.id }, event.id),
    make("time", { class: "note", datetime: event.at }, clock(event.at)),
  ];
  return { attributes: { "data-key": `${event.at} ${event.id}` }, cells };
}

/**
 * Looks `text` up as an ID, and then as a key.
 * @param {string} text
 */
async function trace(text) {
  /** @type {(parameter: string) => Promise<Trace>} */
  const lookUp = (parameter) => ask(`trace?${parameter}=${encodeURIComponent(text)}`);
  const thisTrace = {};
  displayTrace([tonedRow("plain", "Searching the database…")], thisTrace);

  let rows;
  try {
    const byId = await lookUp("id");
    const isUnknownId = byId.events.every((event) => event.table === null && event.state === "unknown");
    const byKey = isUnknownId ? await lookUp("key") : null;
    const { events, omissions } = byKey?.events.length ? byKey : byId;
    rows = [...omissions.map((omission) => tonedRow("plain", ...sentence(omission))), ...events.map(tracedRow)];
    if (byKey?.events.length) rows.unshift(tonedRow("plain", "Events of the key ", exactKey(text)));
  } catch (error) {
    rows = [tonedRow("bad", ...prose(describeError(error)))];
  }
  if (awaitedTrace === thisTrace) displayTrace(rows);
}

/**
 * @param {HTMLElement[]} rows
 * @param {object | null} [awaited] The trace whose answer will replace these rows.
 */
function displayTrace(rows, awaited = null) {
  awaitedTrace = awaited;
  // Unlike `disabled`, this leaves the keyboard focus on the button.
  find("#trace").ariaDisabled = String(awaited !== null);
  patch(find("#traced"), rows);
  displayList();
}

/**
 * @param {TracedEvent} event
 * @param {number} index
 */
function tracedRow(event, index) {
  const facts = [event.table, event.created_at && `created ${dateAndTime(event.created_at)}`, event.at && `since ${dateAndTime(event.at)}`];
  return tonedRow(TRACE_TONES[event.state] ?? "plain",
    make("p", {}, make("code", {}, event.id), " ", ...prose(event.summary)),
    note(facts.filter(Boolean).join(", ")),
    ...event.other_outcomes.map(({ at, summary }) => note(at ? `Also, on ${dateAndTime(at)}: ` : "Also: ", ...prose(summary))),
    event.next_step ? fixBlock(event.next_step, `trace ${index}`) : null);
}
