// Shows the verdict at the top of the overview, and repeats it in the header and in the browser's title.

import { find, patch } from "./dom.js";
import { counted, duration, number, secondsBetween, shortTime, sum } from "./format.js";
import { mark, prose } from "./render.js";
import { deliveryRate, isFailing, otherActiveInstance, pausedSinksThatAreDown, verdict } from "./summary.js";

/** @import { Page } from "./types.js" */

const COMPACT_NUMBER = new Intl.NumberFormat("en", { notation: "compact" });
const MAX_EXACT_BADGE = 9999;

/** @param {Page} page */
export function displayVerdict(page) {
  const { text, since } = verdict(page);
  const { tone } = page.headline;
  const isPaused = tone === "plain" && page.paused.length > 0;
  document.title = `${text} – ${page.name || "pgoutbox"}${page.shard === null ? "" : `, shard ${page.shard}`}`;
  find("#now").dataset.tone = tone;
  patch(find("#state"), [mark(tone, isPaused), text]);
  patch(find("#chip"), [mark(tone, isPaused), text]);
  patch(find("#since"), prose(explain(since, page)));

  const warnings = page.attention.filter((entry) => entry.section === "warnings").length;
  const alerts = page.alerts.length;
  const alarms = [alerts && `${counted(alerts, "alert")} ${alerts === 1 ? "is" : "are"} firing`, warnings && counted(warnings, "warning")];
  find("#alarms").hidden = !alerts && !warnings;
  patch(find("#alarms"), [alarms.filter(Boolean).join(" · ")]);
  displayHeader(page);
}

/**
 * Returns the words that follow the verdict.
 * @param {string | null | undefined} since When the fact that the verdict states began.
 * @param {Page} page
 */
function explain(since, page) {
  const active = otherActiveInstance(page);
  if (page.attention.some((entry) => entry.section === "problems")) {
    const isHaltedByKey = page.headline.state === "halted" && page.parked.some(isFailing);
    const seconds = since ? Math.max(Math.round(secondsBetween(since, page.now)), 1) : 0;
    return [
      since && `for ${duration(seconds)}, since ${shortTime(since)}`,
      active && `\`${active.name}\` is the active instance`,
      isHaltedByKey && deliveryRate(page) && "other keys still flow for now",
      ...pausedSinksThatAreDown(page).map((sink) => `sink \`${sink}\` is also unavailable`),
    ].filter(Boolean).join("; ");
  }

  const advice = page.attention.length ? "No action is needed now." : "Nothing needs your attention.";
  if (active) return `The active instance, \`${active.name}\`, delivers the events. ${advice}`;
  if (page.headline.state === "standby") return page.headline.text;
  return page.shards && page.shards.of > 1 ? `All ${page.shards.of} shards are running. ${advice}` : advice;
}

/** @param {Page} page */
function displayHeader(page) {
  patch(find("#name"), [page.name]);
  patch(find("#shard"), [page.shard === null ? null : `shard ${page.shard}${page.shards ? ` of ${page.shards.of}` : ""}`]);

  const active = page.instances.find((instance) => instance.is_active);
  const standbys = page.instances.filter((instance) => instance.state === "standby").length;
  // The instances of a Cassandra relay do not know of each other.
  const withoutStandby = active && !page.group ? "no standby" : null;
  const facts = [active && `${active.name} is active`, standbys ? counted(standbys, "standby") : withoutStandby, page.version && `version ${page.version}`];
  patch(find("#instance"), [facts.filter(Boolean).join(" · ")]);

  const parked = sum(page.parked.map((cause) => cause.events)) + page.dead_events;
  const badge = find("#parked-count");
  badge.hidden = !parked;
  badge.dataset.tone = page.parked.some(isFailing) || page.dead_events ? "warning" : "plain";
  patch(badge, [parked > MAX_EXACT_BADGE ? COMPACT_NUMBER.format(parked) : number(parked), page.more_parked ? "+" : null]);
}
