// Words the page so that it states each current error once. The topmost place keeps the error, and those below refer to it.
// Whatever the operator opens, such as a parked key or a dialog, has the full text.

import { clock } from "../dom.js";
import { PAUSED_CODE, isFailing } from "./summary.js";

/** @import { Page, ParkedCause, Problem, Traffic } from "./types.js" */

const SEE_ABOVE = "see above";

/** An error that holds back no event counts as current for this long. */
const RECENT_ERROR_MS = 15_000;

/** The relay cuts off long entries of the activity log. An error is recognized there if this much of it remains. */
const MIN_TRUNCATED_ERROR_CHARS = 20;

/**
 * Returns a copy of `page` whose problems, gaps and causes of parked events do not repeat each other.
 * Each cause keeps its text for dialogs, and gains a `brief` for the list.
 * @param {Page} page
 */
export function withoutRepetition(page) {
  const errors = knownErrors(page);
  /** @type {string[]} */
  const textsAbove = [];
  /** @param {string} text */
  const addText = (text) => {
    const shortened = replaceRepeatedErrors(text, errors, textsAbove);
    textsAbove.push(text);
    return shortened;
  };

  /** @type {Problem[]} */
  const problems = [];
  for (const problem of page.problems) {
    // A rejection that blocks the relay is also reported as a problem of parked events.
    const repeatsRejection = problem.kind === "parked"
      && page.parked.some(({ reason }) => problem.cause.startsWith(`${reason}: `) && mentions(textsAbove, reason));
    if (repeatsRejection) continue;
    problems.push({ ...problem, cause: addText(problem.cause), detail: problem.detail && addText(problem.detail) });
  }

  /** @param {string | null} fix */
  const unlessStated = (fix) => (fix && problems.some((problem) => problem.fix.includes(fix)) ? "" : fix);
  /** @param {ParkedCause} cause */
  const briefOf = ({ code, text, reason, fix }) => {
    const isPaused = code === PAUSED_CODE;
    if (!isPaused && !mentions(problemTexts(page), reason)) return { text: addText(text), fix };
    return { text: text.replace(`: ${reason}`, ", for the reason above"), fix: isPaused ? "" : unlessStated(fix) };
  };

  const headline = { ...page.headline, text: problems[0]?.cause ?? page.headline.text };
  const gaps = page.gaps.map((gap) => ({ ...gap, text: replaceRepeatedErrors(gap.text, errors, textsAbove) }));
  const parked = page.parked.map((cause) => ({ ...cause, brief: briefOf(cause) }));
  return { ...page, headline, problems, gaps, parked };
}

/**
 * Describes the current error of a sink or a destination, for the table of destinations.
 * @param {Traffic | null | undefined} row
 * @param {string | undefined} blockedReason Why the sink reports it as blocked, if it does.
 * @param {Page} page
 * @returns {string}
 */
export function currentError(row, blockedReason, page) {
  if (blockedReason) return referenceTo(blockedReason, row, page) ?? blockedReason;
  if (!row) return "none";

  const causes = page.parked.filter((cause) => cause.sink === row.sink && isFailing(cause));
  if (causes.some((cause) => row.destination === null || cause.destination === row.destination)) return "see the parked events above";
  if (!row.last_error) return "none";

  const { at, text } = row.last_error;
  const isRecent = Date.parse(page.now) - Date.parse(at) < RECENT_ERROR_MS;
  if (!isRecent || row.waiting === 0) return `none since ${clock(at)}`;
  return referenceTo(text.replace(/…$/, ""), row, page) ?? `${clock(at)} ${text}`;
}

/**
 * Returns a function that shortens a text below the table of destinations, such as an entry of the activity log.
 * @param {Page} page
 * @returns {(text: string) => string}
 */
export function shortenerBelowDestinations(page) {
  const textsAbove = [
    ...problemTexts(page),
    ...page.parked.map((cause) => cause.text),
    ...page.traffic.map((row) => errorCell(row, page)),
  ];
  const causes = page.problems.filter(({ kind }) => kind !== "paused").map(({ cause }) => cause);
  const errors = [...causes, ...knownErrors(page)].filter((error) => error && mentions(textsAbove, error));

  return (text) => {
    // The problem behind a firing alert is at the top of the page.
    const alert = page.alerts.find(({ name }) => text.startsWith(`alert ${name}: `));
    if (alert) return `alert ${alert.name} fired`;
    return replaceRepeatedErrors(completeTruncatedError(text, errors), errors, textsAbove);
  };
}

/**
 * Says where the page states `error` above this row of the table of destinations. Returns null if it does not.
 * @param {string} error
 * @param {Traffic | null | undefined} row
 * @param {Page} page
 */
function referenceTo(error, row, page) {
  if (mentions(problemTexts(page), error)) return "see the problem above";
  if (page.parked.some((cause) => cause.text.includes(error))) return "see the parked events above";
  if (!row || row.destination === null) return null;

  const sinkRow = page.traffic.find(({ sink, destination }) => sink === row.sink && destination === null);
  return sinkRow && errorCell(sinkRow, page).includes(error) ? "see the sink above" : null;
}

/**
 * Returns what the table of destinations shows as the current error of `row`.
 * @param {Traffic} row
 * @param {Page} page
 */
function errorCell(row, page) {
  const sink = page.sinks.find(({ name }) => name === row.sink);
  const blocked = sink?.blocked.find(({ destination }) => destination === row.destination);
  return currentError(row, blocked?.reason, page);
}

/**
 * Lists the errors that other texts may quote. The longest is first, because one error can contain another.
 * @param {Page} page
 */
function knownErrors(page) {
  const errors = new Set([
    ...page.problems.map((problem) => problem.detail ?? ""),
    ...page.parked.filter(isFailing).map((cause) => cause.reason),
    ...page.sinks.flatMap((sink) => sink.blocked).map((blocked) => blocked.reason),
  ]);
  return [...errors].filter(Boolean).sort((a, b) => b.length - a.length);
}

/**
 * Replaces each of `errors` that `textsAbove`, or an earlier part of `text`, has stated.
 * @param {string} text
 * @param {string[]} errors
 * @param {string[]} textsAbove
 */
function replaceRepeatedErrors(text, errors, textsAbove) {
  let shortened = text;
  for (const error of errors) {
    const [before, ...rest] = shortened.split(error);
    if (!rest.length) continue;
    const firstOccurrence = mentions(textsAbove, error) ? SEE_ABOVE : error;
    shortened = before + firstOccurrence + rest.join(SEE_ABOVE);
  }
  return shortened;
}

/**
 * If `text` was cut off within one of `errors`, restores the rest of that error, so that it can be recognized.
 * @param {string} text
 * @param {string[]} errors
 */
function completeTruncatedError(text, errors) {
  if (!text.endsWith("…")) return text;
  for (const error of errors) {
    const start = text.lastIndexOf(error.slice(0, MIN_TRUNCATED_ERROR_CHARS));
    if (start >= 0 && error.startsWith(text.slice(start, -1))) return text.slice(0, start) + error;
  }
  return text;
}

/** @param {Page} page */
function problemTexts(page) {
  return page.problems.flatMap(({ cause, detail }) => [cause, detail ?? ""]);
}

/**
 * @param {string[]} texts
 * @param {string} error
 */
function mentions(texts, error) {
  return texts.some((text) => text.includes(error));
}
