// Retries the events of a cause, or skips the one that it names.

import { ask, describeError } from "./api.js";
import { confirmAction, textField } from "./dialog.js";
import { make } from "./dom.js";
import { bytes, counted, dateAndTime, destinationLabel, sum } from "./format.js";
import { announce } from "./notice.js";
import { button, exactKey, factList, sentence } from "./render.js";

/** @import { Child } from "./dom.js" */
/** @import { ParkedCause, ParkedDestination, StoredEvent } from "./types.js" */

/**
 * @param {string} key
 * @param {string} label
 * @param {ParkedCause[]} causes They all have the same sink and error code.
 * @param {ParkedDestination} [destination] Limits the retry to one of their destinations.
 */
export function retryButton(key, label, causes, destination) {
  const [{ sink, code, reason }] = causes;
  const events = destination?.events ?? sum(causes.map((cause) => cause.events));
  const title = `Retry ${events === 1 ? "this event" : counted(events, "event")} now?`;
  return button(key, label, () => {
    const content = [make("p", {}, ...sentence(reason)), make("p", {}, "If the cause remains, the events stay parked.")];
    confirmAction({ title, content, confirmLabel: "Retry" }, async () => {
      /** @type {{events: number}} */
      const answer = await ask("parked", { retry: { cause: code, to: destination?.name || sink || undefined } });
      announceRetry(answer.events);
    });
  });
}

/**
 * Reports the outcome of a retry, or throws if it found no event.
 * @param {number} events
 */
export function announceRetry(events) {
  if (!events) throw new Error("Nothing was retried, because the events are no longer parked for this cause.");
  announce(`Asked the relay to retry ${counted(events, "event")}.`);
}

/**
 * @param {string} id
 * @param {string} cause Describes the event if it cannot be read.
 */
export function skipButton(id, cause) {
  return button(`skip ${id}`, "Skip event…", async () => {
    const facts = await readFacts(id, cause);
    // The lookup takes a moment, during which the button may have been pressed again.
    if (!document.querySelector("dialog[open]")) askToSkip({ ids: [id] }, facts);
  });
}

/**
 * @param {{ids: [string], table?: string}} filter
 * @param {Parameters<typeof factList>[0]} facts
 * @param {() => void} [onSkipped]
 */
export function askToSkip(filter, facts, onSkipped) {
  const content = [
    make("p", {}, make("code", {}, filter.ids[0]), " will not be sent. Later events with the same key will be delivered without it."),
    factList(facts),
    textField("Reason", { name: "reason", required: "" }),
  ];
  confirmAction({ title: "Skip this event?", content, confirmLabel: "Skip event" }, async ({ reason }) => {
    /** @type {{events: number, in_doubt?: number}} */
    const answer = await ask("parked", { skip: { filter, reason, by: "" } });
    if (!answer.events) throw new Error("Nothing was skipped, because the event is no longer parked. Trace its ID to see what happened to it.");

    const warnings = answer.in_doubt ? ["An earlier attempt may have reached the broker, so consumers may still receive it."] : [];
    announce(`Skipped ${counted(answer.events, "event")}.`, ...warnings);
    onSkipped?.();
  });
}

/**
 * @param {string} id
 * @param {string} cause
 * @returns {Promise<[string, Child][]>}
 */
async function readFacts(id, cause) {
  /** @type {[string, Node]} */
  const causeFact = ["Cause", make("span", {}, ...sentence(cause))];
  try {
    /** @type {{events: StoredEvent[]}} */
    const { events } = await ask(`parked/event?id=${encodeURIComponent(id)}`);
    return events.length ? events.flatMap(describeEvent) : [causeFact, ["Event", "not stored yet"]];
  } catch (error) {
    return [causeFact, ["Event", make("span", {}, ...sentence(describeError(error)))]];
  }
}

/**
 * @param {StoredEvent} event
 * @returns {[string, Child][]}
 */
function describeEvent(event) {
  /** @type {[string, Node | string | null][]} */
  const columns = event.columns.map(({ name, value, omitted_bytes: omitted }) =>
    [name, omitted ? `${bytes(omitted)}, too large to show` : value]);
  return [
    ["Type", event.event_type],
    ["Ordering key", event.key === null ? null : exactKey(event.key)],
    ["Table", [event.schema, event.table].filter(Boolean).join(".")],
    ["Destination", destinationLabel(event.destination)],
    ["Committed", dateAndTime(event.committed_at)],
    ["Size", bytes(event.bytes)],
    ["Cause", event.reason && make("span", {}, ...sentence(event.reason))],
    ...columns,
  ];
}
