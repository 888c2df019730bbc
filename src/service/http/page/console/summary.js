// Says whether events are flowing, and words the rest of the page so that it repeats no problem and shows no old error as current.

import { clock } from "../dom.js";

/** @import { Page, ParkedCause, Sink, Tone, Traffic } from "./types.js" */

/** An error that holds back no event counts as current for this long. */
const RECENT_ERROR_MS = 15_000;

/** The error code of the events that wait for a paused sink. */
export const PAUSED_CODE = "paused";

/**
 * Says in a few words whether events are flowing. The relay's state cannot, because it is `streaming` while any sink works.
 * @param {Page} page
 */
export function verdict(page) {
  const { state, tone } = page.headline;
  if (state === "standby") return "Standing by";
  if (state !== "streaming") return "Delivery is interrupted";
  if (page.paused.length && page.paused.length === page.sinks.length) return "Delivery is paused";
  if (page.sinks.some((sink) => sinkState(sink, page).tone === "bad")) return "Some events are not flowing";
  if (page.parked.some(isFailing)) return "Some events are stuck";
  if (tone === "bad" || tone === "warning") return "Running, but needs attention";
  if (page.paused.length) return "Delivery is partly paused";
  if (page.traffic.some((row) => row.rate > 0)) return "Events are flowing";
  return page.undelivered_events ? "Sending events" : "Ready for events";
}

/**
 * @param {Sink} sink
 * @param {Page} page
 * @returns {{tone: Tone, text: string}}
 */
export function sinkState(sink, page) {
  const pause = page.paused.find((it) => it.sink === sink.name);
  if (pause) return { tone: "warning", text: pause.is_drained ? "paused" : "pausing" };
  if (!sink.connected) return { tone: "bad", text: "not connected" };
  if (sink.blocked.some((it) => it.destination === null)) return { tone: "bad", text: "blocked" };
  if (sink.open_breakers?.some((it) => it.destination === null)) return { tone: "warning", text: "circuit breaker open" };
  if (sink.throttled) return { tone: "warning", text: "throttled" };

  const hasStuckEvents = page.parked.some((cause) => cause.sink === sink.name && isFailing(cause));
  return hasStuckEvents ? { tone: "warning", text: "connected, with stuck events" } : { tone: "good", text: "connected" };
}

/**
 * Describes the current error of a sink or a destination.
 * @param {Traffic | null | undefined} row
 * @param {string | undefined} blockedReason Why the sink reports it as blocked, if it does.
 * @param {Page} page
 */
export function currentError(row, blockedReason, page) {
  if (blockedReason) return isStated(blockedReason, page) ? "see the problem above" : blockedReason;
  if (!row) return "none";

  const causes = page.parked.filter((cause) => cause.sink === row.sink && isFailing(cause));
  if (causes.some((cause) => row.destination === null || cause.destination === row.destination)) return "see the parked events above";
  if (!row.last_error) return "none";

  const { at, text } = row.last_error;
  const isRecent = Date.parse(page.now) - Date.parse(at) < RECENT_ERROR_MS;
  return isRecent && row.waiting > 0 ? `${clock(at)} ${text}` : `none since ${clock(at)}`;
}

/**
 * Returns a cause of parked events without the error and the fix, if a problem already states them.
 * @param {ParkedCause} cause
 * @param {Page} page
 */
export function withoutRepetition(cause, page) {
  if (cause.code !== PAUSED_CODE && !isStated(cause.reason, page)) return cause;
  const isFixStated = cause.code === PAUSED_CODE || page.problems.some((problem) => problem.fix.includes(cause.fix));
  return { ...cause, text: cause.text.replace(`: ${cause.reason}`, ", for the reason above"), fix: isFixStated ? "" : cause.fix };
}

/**
 * Shortens the activity log's entry about an alert while that alert fires, because its problem is then at the top of the page.
 * @param {string} text
 * @param {Page} page
 */
export function activityText(text, page) {
  const alert = page.alerts.find(({ name }) => text.startsWith(`alert ${name}: `));
  return alert ? `alert ${alert.name} fired` : text;
}

/**
 * Whether the events wait because of an error that persists, and not for a pause or for their turn after a recovery.
 * @param {ParkedCause} cause
 */
export function isFailing(cause) {
  return cause.code !== PAUSED_CODE && !cause.catching_up;
}

/**
 * @param {string} error
 * @param {Page} page
 */
function isStated(error, page) {
  return page.problems.some((problem) => problem.cause.includes(error) || problem.detail?.includes(error));
}
