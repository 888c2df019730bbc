// Shows the firing alerts, the warnings, the activity log and the relay's position.

import { find, make, patch } from "./dom.js";
import { bytes, clock, shortTime } from "./format.js";
import { entryRow } from "./problems.js";
import { SEVERITY_TONES, prose, runbookLink, tonedRow } from "./render.js";
import { isStandby } from "./summary.js";

/** @import { Activity, Page, StatusLine } from "./types.js" */

const MAX_ACTIVITY_ENTRIES = 200;

/** @type {Activity[]} The newest entry is first. */
let activity = [];

/** @param {Page} page */
export function displaySystem(page) {
  displayAlerts(page);
  displayActivity(page);
  displayPosition(page);
}

/** @param {Page} page */
function displayAlerts(page) {
  const { alerts, attention, absence } = page;
  const worstFirst = Object.keys(SEVERITY_TONES).flatMap((severity) => alerts.filter((alert) => alert.severity === severity));
  patch(find("#alerts ul"), worstFirst.map(({ name, severity, since, metric, rule, runbook_url: runbook }) =>
    tonedRow(SEVERITY_TONES[severity], runbookLink(runbook, name), " ",
      make("span", { class: "note" }, `${severity} since ${shortTime(since)}: ${metric} ${rule}`))));

  const warnings = attention.filter((entry) => entry.section === "warnings");
  patch(find("#warnings ul"), warnings.map(entryRow));
  const emptiness = absence ? "They are unknown without an answer from the relay." : "No alert is firing, and there are no warnings.";
  const lacksActiveFigures = isStandby(page) && page.undelivered_events === null;
  const remark = alerts.length || warnings.length ? null : emptiness;
  patch(find("#no-alerts"), [lacksActiveFigures ? "The alerts of the active instance are unknown here." : remark]);
}

/** @param {Page} page */
function displayActivity(page) {
  activity = [...[...page.happened].reverse(), ...activity].slice(0, MAX_ACTIVITY_ENTRIES);
  // While the overview states the errors, the log shows its own only on request.
  const hasProblems = page.attention.some((entry) => entry.section === "problems");
  patch(find("#happened ol"), activity.map(({ at, tone, text, brief }) => {
    const time = make("time", { class: "note", datetime: at }, clock(at));
    const content = hasProblems && brief
      ? [make("details", {}, make("summary", {}, time, " ", ...prose(brief)), ...prose(text))]
      : [time, " ", ...prose(text)];
    const row = tonedRow(tone, ...content);
    row.dataset.key = at;
    return row;
  }));
}

/** @param {Page} page */
function displayPosition({ headline, lines, room, hour, absence }) {
  const line = (/** @type {string} */ label) => lines.find((it) => it.label === label);
  const plain = (/** @type {string} */ text) => /** @type {const} */ ({ text, tone: "plain" });
  const unread = hour.at(-1)?.unread ?? null;
  find("#position").hidden = Boolean(absence);
  patch(find("#position dl"), [
    ...fact("State", plain(`${headline.state} since ${shortTime(headline.since)}`), "relay-state"),
    ...fact("Held by", line("held by"), "held"),
    ...fact("Unacknowledged", line("unsettled"), "unsettled"),
    ...fact("Lag", line("lag") ?? line("tables")),
    ...fact("Unread WAL", unread === null ? null : plain(bytes(unread))),
    ...fact("WAL limit", room && plain(`${bytes(room.limit)} (${room.by})`)),
    ...fact("Time left", line("time left"), "time-left"),
  ]);
  patch(find("#more dl"), lines.flatMap((it) => fact(it.label ?? "", it)));
}

/**
 * Returns a term and its value, or nothing if there is no value.
 * @param {string} name
 * @param {Pick<StatusLine, "text" | "tone"> | null | undefined} value
 * @param {string | null} [id]
 */
function fact(name, value, id = null) {
  return value ? [make("dt", {}, name), make("dd", { id, "data-tone": value.tone }, ...prose(value.text))] : [];
}
