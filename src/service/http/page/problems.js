// The current problems, the firing alerts and the set of shards.

import { topEntries } from "./console/causes.js";
import { runbookLink } from "./console/render.js";
import { clock, find, fix, make, prose, show, toned } from "./dom.js";

const TONES = { critical: "bad", warning: "warning", info: "plain" };

const note = (label, text) => (text ? make("p", { class: "note" }, `${label}: `, ...prose(text)) : "");

const effect = (it) => (it.effect ? make("p", { class: "effect" }, ...prose(`${it.effect} (since ${clock(it.since)})`)) : "");

// The consequences for parked events are in the section on those.
const details = (it) => [
  note("Detail", it.detail),
  ...it.consequences.filter(({ section }) => section === "problems").map(({ text }) => note("Also", text)),
  make("p", {}, runbookLink(it.runbook ?? "docs/runbooks/README.md", "Open the runbook")),
];

const fixOf = (it) => (it.fix ? make("div", { class: "fix" }, ...fix(it.fix)) : null);

// A row for an entry of `attention` that is not at the top of the page.
export const entryRow = (it) => toned(TONES[it.severity], make("div", {}, make("p", {}, ...prose(it.cause)), fixOf(it)));

// The headline has the cause and the fix of the worst problem. The others are numbered from 2.
export function displayProblems({ attention, backfill }) {
  const [worst, ...others] = topEntries({ attention });
  show(find("#effect"), [worst?.effect, worst?.since], () => (worst ? [effect(worst)] : []));
  show(find("#detail"), [worst?.detail, worst?.consequences, worst?.runbook], () => (worst ? details(worst) : []));
  const bar = find("#now progress");
  bar.hidden = worst?.kind !== "backfill" || !backfill?.rows_total;
  if (!bar.hidden) bar.value = backfill.rows_done / backfill.rows_total;
  show(find("#problems"), others, () => others.map((it, index) => toned(TONES[it.severity], make("div", { id: `problem-${index + 2}` },
    make("h3", {}, `Problem ${index + 2}: `, ...prose(it.cause)), effect(it), fixOf(it), ...details(it)))));
  find("#first-problem").hidden = !others.length;

  const warnings = attention.filter(({ section }) => section === "warnings");
  find("#warnings").hidden = !warnings.length;
  show(find("#warnings ul"), warnings, () => warnings.map(entryRow));
}

export function displayAlerts({ alerts }) {
  find("#alerts").hidden = !alerts.length;
  const rank = (it) => Object.keys(TONES).indexOf(it.severity);
  const rows = [...alerts].sort((a, b) => rank(a) - rank(b)).map((it) => [it.severity, it.name, it.since, `${it.metric} ${it.rule}`, it.runbook_url]);
  show(find("#alerts ul"), rows, () => rows.map(([severity, name, since, rule, runbook]) => toned(TONES[severity],
    make("div", {}, make("b", {}, runbookLink(runbook, name)), " ", make("span", { class: "note" }, `${severity} since ${clock(since)}: ${rule}`)))));
}

export function displayShards({ shard, shards }) {
  const count = shards?.of > 1 ? shards.of : 0;
  find("#shard").textContent = shard === null ? "" : `shard ${shard}${count ? ` of ${count}` : ""}`;
  find("#shards").hidden = !count;
  show(find("#shards ul"), [shard, shards], () => Array.from({ length: count }, (_, index) => {
    const [tone, state] = shards.inactive.includes(index) ? ["bad", "stopped"] : ["good", "running"];
    return toned(tone, `${index}: ${state}${index === shard ? " (this shard)" : ""}`);
  }));
}
