// Replaces repeated errors with a reference to the entry of `attention` that states them. The relay
// decides which entry that is. Dialogs and expanded rows show the full error.

import { clock, make, prose } from "../dom.js";
import { PAUSED_CODE, isFailing } from "./summary.js";

/** @import { Page, ParkedCause, Traffic } from "./types.js" */

/** An error that holds back no event counts as current for this long. */
const RECENT_ERROR_MS = 15_000;

/**
 * Returns the entries at the top of the page. The first is the headline.
 * @param {Pick<Page, "attention">} page
 */
export function topEntries({ attention }) {
  return attention.filter((entry) => entry.section === "problems");
}

/**
 * Returns the entries about parking that no row of parked events states.
 * @param {Page} page
 */
export function entriesWithoutRow({ attention, parked }) {
  const hasRow = (/** @type {number} */ index) => parked.some((cause) => cause.attention === index);
  return attention.filter((entry, index) => entry.section === "parked" && !hasRow(index));
}

/**
 * Returns the sentence and the fix of a row of parked events.
 * @param {ParkedCause} cause
 * @param {Page} page
 * @returns {{sentence: (Node | string)[], fix: string}}
 */
export function describeParked(cause, page) {
  /** @param {(Node | string)[]} ending */
  const briefly = (...ending) => ({ sentence: [...prose(cause.brief), ...ending], fix: "" });
  if (cause.code === PAUSED_CODE) return briefly(...prose(`, because sink \`${cause.sink}\` is paused`));
  if (cause.catching_up) return briefly();

  // The list is sorted by section, so an index is also the position at the top of the page.
  const problemCount = topEntries(page).length;
  if (cause.attention !== null && cause.attention < problemCount) {
    const number = cause.attention + 1;
    const label = problemCount > 1 ? `problem ${number} at the top` : "the problem at the top";
    return briefly(", because of ", make("a", { href: number > 1 ? `#problem-${number}` : "#now" }, label));
  }
  if (cause.waits_for_sink) return briefly(...prose(`, until sink \`${cause.sink}\` delivers again`));

  const first = page.parked.find((other) => other.attention === cause.attention && !other.waits_for_sink && isFailing(other));
  if (cause.attention === null || !first || first === cause) return { sentence: prose(cause.text), fix: cause.fix };
  return briefly(...prose(`, for the same reason as event \`${first.event}\``));
}

/**
 * Describes the current error of a sink or a destination, for the table of destinations.
 * @param {Traffic | null | undefined} row
 * @param {boolean} isBlocked Whether the sink reports it as blocked.
 * @param {string} sink
 * @param {Page} page
 * @returns {string}
 */
export function currentError(row, isBlocked, sink, page) {
  const causes = page.parked.filter((cause) => cause.sink === sink && isFailing(cause));
  const ownCause = causes.find((cause) => row && (row.destination === null || cause.destination === row.destination));
  const isSinkDown = page.attention.some(({ origin }) => origin.kind === "sink" && origin.sink === sink);
  if (isBlocked && (isSinkDown || !ownCause)) return "see the problem above";
  if (ownCause) return "see the parked events above";
  if (!row?.last_error) return "none";

  const { at, text } = row.last_error;
  const isRecent = Date.parse(page.now) - Date.parse(at) < RECENT_ERROR_MS;
  if (!isRecent || row.waiting === 0) return `none since ${clock(at)}`;
  if (isSinkDown) return "see the problem above";

  const isSinkBlockedInPart = page.sinks.some(({ name, blocked }) => name === sink && blocked.length > 0);
  if (row.destination === null) return isSinkBlockedInPart ? "see the problem above" : `${clock(at)} ${text}`;

  const sinkRow = page.traffic.find((other) => other.sink === sink && other.destination === null);
  const isInSinkRow = sinkRow?.last_error?.text === text && !causes.length && !isSinkBlockedInPart;
  return isInSinkRow ? "see the sink above" : `${clock(at)} ${text}`;
}
