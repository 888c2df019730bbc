// Shows the worst problem as a card, and each other one as a line that can be opened.

import { retryButton, skipButton } from "./cause-actions.js";
import { checkButton } from "./check.js";
import { find, make, patch } from "./dom.js";
import { fixBlock, fixParts } from "./fix.js";
import { counted, shortTime } from "./format.js";
import { stuckKeysLine } from "./parked.js";
import { pauseButton } from "./pause.js";
import { SEVERITY_TONES, mark, note, prose, runbookLink, sentence, tonedRow } from "./render.js";
import { isFailing } from "./summary.js";

/** @import { Child } from "./dom.js" */
/** @import { Attention, Page, Tone } from "./types.js" */

/** More lines than these would push the flow off the first screen. */
const MAX_FURTHER_LINES = 2;
/** A card with a longer cause or fix gets smaller type and wider columns. */
const WORDY_LENGTH = 110;

/** @param {Page} page */
export function displayProblems(page) {
  const [worst, ...others] = page.attention.filter((entry) => entry.section === "problems");
  const gaps = gapsLine(page);
  const room = MAX_FURTHER_LINES - (gaps ? 1 : 0);
  const lines = others.map((entry) => furtherLine(entry, page));
  if (lines.length > room) {
    const folded = lines.splice(room - 1);
    const tone = SEVERITY_TONES[others[room - 1].severity];
    lines.push(fold({ id: "more-problems" }, tone, [`Also: ${counted(folded.length, "more problem")}`], ...folded));
  }
  if (gaps) lines.push(gaps);
  patch(find("#problems"), [worst ? card(worst, page) : null, lines.length ? make("div", { class: "panel" }, ...lines) : null]);
}

/**
 * Returns a row for an entry of `attention` that is no problem of its own, such as a warning.
 * @param {Attention} entry
 * @param {number} index
 */
export function entryRow(entry, index) {
  const fix = entry.fix ? fixBlock(entry.fix, `${entry.section} ${index}`) : null;
  return tonedRow(SEVERITY_TONES[entry.severity], make("p", {}, ...sentence(entry.cause)), fix);
}

/**
 * @param {Attention} problem
 * @param {Page} page
 */
function card(problem, page) {
  const { words, controls, commands } = fixParts(problem.fix ?? "find the cause with `pgoutbox check`", "problem");
  const step = make("p", { class: "statement" }, ...words);
  const isWordy = Math.max(problem.cause.length, step.textContent.length) > WORDY_LENGTH;
  const label = (/** @type {Child[]} */ ...content) => make("p", { class: "label" }, ...content);
  const [detail, ...moreDetails] = details(problem);
  const isAboutKeys = ["parked", "halted", "blocked"].includes(problem.kind ?? "");
  const causes = page.parked.filter((cause) => cause.attention === page.attention.indexOf(problem) && isFailing(cause));

  const attributes = { id: "problem", class: isWordy ? "panel wordy" : "panel", "data-tone": SEVERITY_TONES[problem.severity] };
  return make("article", { ...attributes, "aria-label": "Problem" },
    make("div", {}, label(problem.origin.sink ? `Cause in sink ${problem.origin.sink}` : "Cause"),
      make("h2", { id: "sentence", class: "statement" }, ...sentence(problem.cause)),
      detail ? make("details", { id: "detail", class: "note" },
        make("summary", {}, ...prose(detail)), ...moreDetails.map((text) => make("p", {}, ...prose(text)))) : null,
      problem.kind === "backfill" ? backfillBar(page) : null),
    make("div", {}, label("Effect"),
      make("p", { id: "effect", class: "statement" }, ...sentence(problem.effect ?? "the effect on delivery is unknown")),
      isAboutKeys ? stuckKeysLine(causes) : null),
    make("div", { id: "fix" }, label("Next step", page.absence ? null : runbook(problem)),
      step, make("div", { class: "tools" }, ...controls, ...actions(problem, page))),
    ...commands);
}

/**
 * @param {Attention} problem
 * @param {Page} page
 */
function furtherLine(problem, page) {
  const key = [problem.kind ?? problem.cause, problem.subject, problem.instance].join(" ");
  const since = problem.since ? ` (since ${shortTime(problem.since)})` : "";
  return fold({ "data-key": key }, SEVERITY_TONES[problem.severity], prose(`Also: ${problem.cause}`), make("div", {},
    problem.effect ? make("p", {}, ...sentence(`${problem.effect}${since}`)) : null,
    ...details(problem).map((text) => note(...prose(text))),
    problem.kind === "backfill" ? backfillBar(page) : null,
    fixBlock(problem.fix ?? "", key, ...actions(problem, page), runbook(problem))));
}

/** @param {Page} page */
function gapsLine({ attention, gaps_beyond_attention: omitted }) {
  const gaps = attention.filter((entry) => entry.section === "gaps");
  if (!gaps.length) return null;
  const title = `Also: ${omitted ? "more than " : ""}${counted(gaps.length, "other table gap")}`;
  const rest = omitted ? make("li", {}, note(...sentence(omitted))) : null;
  return fold({ id: "gaps" }, SEVERITY_TONES[gaps[0].severity], [title], make("ul", { class: "rows" }, ...gaps.map(entryRow), rest));
}

/**
 * @param {Record<string, string>} identity
 * @param {Tone} tone
 * @param {Child[]} title
 * @param {Child[]} content
 */
function fold(identity, tone, title, ...content) {
  return make("details", { ...identity, class: "further" }, make("summary", {}, mark(tone), ...title), ...content);
}

/**
 * Returns the problem's error and its consequences. Those for parked events are on their own tab.
 * @param {Attention} problem
 */
function details({ detail, consequences }) {
  const texts = consequences.filter(({ section }) => section === "problems").map(({ text }) => `Also: ${text}`);
  return detail ? [detail, ...texts] : texts;
}

/** @param {Attention} problem */
function runbook(problem) {
  return runbookLink(problem.runbook ?? "docs/runbooks/README.md", "Runbook");
}

/** @param {Page} page */
function backfillBar({ backfill }) {
  if (!backfill?.rows_total) return null;
  return make("progress", { "aria-label": "Backfill", value: backfill.rows_done, max: backfill.rows_total });
}

/**
 * Returns the buttons that help with a problem.
 * @param {Attention} problem
 * @param {Page} page
 */
function actions(problem, page) {
  const pause = page.paused.find((it) => problem.kind === "paused" && it.sink === problem.subject);
  if (pause) return [pauseButton(pause.sink, page)];
  if (problem.kind === "sink_down" || problem.kind === "source_unreachable") return [checkButton(page)];

  const index = page.attention.indexOf(problem);
  const causes = page.parked.filter((cause) => cause.attention === index && isFailing(cause) && !cause.waits_for_sink);
  if (!causes.length) return [];
  const [first] = causes;
  const sameCode = page.parked.filter((cause) => cause.sink === first.sink && cause.code === first.code);
  return [retryButton(`retry ${first.event}`, "Retry…", sameCode), problem.kind === "halted" ? skipButton(first.event, first.text) : null];
}
