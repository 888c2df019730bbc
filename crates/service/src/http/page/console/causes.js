// Shows why events are parked. The causes with the same sink and error code share a panel, which states their error once.

import { retryButton, skipButton } from "./cause-actions.js";
import { find, make, patch } from "./dom.js";
import { fixBlock } from "./fix.js";
import { counted, destinationLabel, sum } from "./format.js";
import { pauseButton } from "./pause.js";
import { entryRow } from "./problems.js";
import { mark, note, panelHead, prose, sentence } from "./render.js";
import { PAUSED_CODE, isFailing } from "./summary.js";

/** @import { Page, ParkedCause, Tone } from "./types.js" */

/** @param {Page} page */
export function displayCauses(page) {
  /** @type {Map<string, ParkedCause[]>} */
  const groups = new Map();
  for (const cause of page.parked) {
    const key = JSON.stringify([cause.sink, cause.code, cause.catching_up, cause.waits_for_sink]);
    groups.set(key, [...(groups.get(key) ?? []), cause]);
  }

  const hasPanel = (/** @type {number} */ index) => page.parked.some((cause) => cause.attention === index);
  const others = page.attention.filter((entry, index) => entry.section === "parked" && !hasPanel(index));
  patch(find("#causes"), [
    ...[...groups].map(([key, causes]) => groupPanel(key, causes, page)),
    groups.size ? null : emptyPanel(page),
    page.more_parked ? note(`${counted(page.more_parked, "more cause")} did not fit here. The keys below include their events.`) : null,
    others.length ? make("div", { class: "panel", "data-key": "others" },
      panelHead(["Other problems with parking"], null), make("ul", { class: "rows" }, ...others.map(entryRow))) : null,
  ]);
}

/**
 * @param {string} key
 * @param {ParkedCause[]} causes
 * @param {Page} page
 */
function groupPanel(key, causes, page) {
  const [first] = causes;
  const isPaused = first.code === PAUSED_CODE;
  const hasOwnError = isFailing(first) && !first.waits_for_sink;
  const sharesReason = causes.every((cause) => cause.reason === first.reason);
  const sharesFix = causes.every((cause) => cause.fix === first.fix);

  const rows = causes.flatMap((cause) => cause.destinations.map((destination, index) => {
    const needsExplanation = hasOwnError && index === 0;
    const rowKey = `${destination.name} ${destination.event}`;
    const description = make("div", {},
      make("b", {}, destinationLabel(destination.name)),
      needsExplanation && !sharesReason ? make("p", {}, ...sentence(cause.reason)) : null,
      note(...prose(destination.brief)),
      needsExplanation && !sharesFix ? fixBlock(cause.fix, `${key} ${rowKey}`) : null);
    const tools = isPaused ? null : make("div", { class: "tools" },
      retryButton(`retry ${destination.event}`, "Retry…", [cause], destination), skipButton(destination.event, cause.text));
    return make("li", { "data-key": rowKey }, description, tools);
  }));

  const events = sum(causes.map((cause) => cause.events));
  const incomplete = sum(causes.map((cause) => cause.incomplete ?? 0));
  const counts = [];
  if (incomplete) counts.push(counted(incomplete, "incomplete event"));
  if (!incomplete || events > incomplete) counts.push(counted(events - incomplete, "event"));
  const title = `${counts.join(" and ")} ${events === 1 ? "waits" : "wait"}${describeReason(first, sharesReason)}`;
  const source = hasOwnError && first.sink ? note(...prose(`Sink \`${first.sink}\` reports this error.`)) : null;
  const retryAll = rows.length > 1 ? retryButton("all-retry", "Retry all…", causes) : null;
  return make("div", { class: "panel cause", "data-key": key },
    panelHead([mark(isFailing(first) ? "warning" : "plain", isPaused), ...prose(title)], source, isPaused ? pauseButton(first.sink, page) : retryAll),
    hasOwnError && sharesFix ? make("div", { class: "body" }, fixBlock(first.fix, key)) : null,
    make("ul", { class: "rows" }, ...rows));
}

/**
 * Completes the sentence "3 events wait".
 * @param {ParkedCause} cause
 * @param {boolean} sharesReason Whether the other causes of its group have the same reason.
 */
function describeReason(cause, sharesReason) {
  if (cause.code === PAUSED_CODE) return `, because sink \`${cause.sink}\` is paused`;
  if (cause.catching_up) return " for delivery, now that the failure has ended";
  if (cause.waits_for_sink) return ` until sink \`${cause.sink}\` delivers again`;
  return sharesReason ? `: ${cause.reason}` : " for the same kind of error";
}

/** @param {Page} page */
function emptyPanel({ active, dead_events: dead, absence }) {
  const panel = (/** @type {Tone} */ tone, /** @type {string} */ title, /** @type {string} */ text) =>
    make("div", { class: "panel empty", "data-key": "empty" }, mark(tone), make("h2", {}, title), note(...prose(text)));
  if (active === null) return panel("plain", "The parked events are unknown", `${absence ?? "No active instance reports to this one"}.`);
  if (dead) return panel("warning", "No events wait to be delivered", `The table has ${counted(dead, "dead event")}, which \`pgoutbox parked list\` shows.`);
  return panel("good", "Nothing is parked", "An event that cannot be delivered would wait here, with the later events of its key.");
}
