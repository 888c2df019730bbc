// Plans, starts, watches and cancels a resend. Nothing is sent before the operator has seen the plan.

import { ask, describeError } from "./api.js";
import { confirmAction, onSubmit } from "./dialog.js";
import { find, make, patch } from "./dom.js";
import { counted, dateAndTime } from "./format.js";
import { announce } from "./notice.js";
import { button, exactKey, factList, prose } from "./render.js";

/** @import { Child } from "./dom.js" */
/** @import { Page, ResendPlan, ResendProgress, ResendStatus } from "./types.js" */

/** Most counts end quickly, so the first poll for a plan comes early. */
const FIRST_PLAN_POLL_MS = 500;
const ACTIVE_POLL_INTERVAL_MS = 3000;
const WAITING_POLL_INTERVAL_MS = 10_000;
/** How often to look for a resend that was started elsewhere, or to retry after an error. Each request opens a database connection. */
const IDLE_POLL_INTERVAL_MS = 30_000;
/** The names of the form's fields, with their labels in a plan. */
const FILTER_LABELS = { key: "Key", aggregate_type: "Aggregate type", event_type: "Event type", table: "Table", since: "Since", until: "Until" };
const STATE_LABELS = { running: "Running", canceling: "Canceling", canceled: "Canceled", done: "Done" };

let pollAt = 0;
let isPolling = false;
/** Whether the page shows a resend that has not ended. */
let isResendOpen = false;

onSubmit(/** @type {HTMLFormElement} */ (find("#resend form")), showPlan);

/** @param {Page} page */
export async function displayResend(page) {
  if (page.absence || page.token_fix || isPolling || document.hidden || Date.now() < pollAt) return;

  isPolling = true;
  pollAt = Date.now() + IDLE_POLL_INTERVAL_MS;
  try {
    /** @type {ResendStatus} */
    const { resend } = await ask("resend");
    isResendOpen = resend?.state === "running" || resend?.state === "canceling";
    const interval = resend?.waiting_for ? WAITING_POLL_INTERVAL_MS : ACTIVE_POLL_INTERVAL_MS;
    // The operator may have started or canceled a resend meanwhile, which asks for an earlier poll.
    if (isResendOpen) pollAt = Math.min(pollAt, Date.now() + interval);
    patch(find("#resend-progress"), resend ? describeProgress(resend) : []);
  } catch (error) {
    // Without an open resend, an unavailable database is reported only as a problem.
    if (isResendOpen) patch(find("#resend-progress"), [paragraph(`Cannot read the progress: ${describeError(error)}`)]);
  }
  isPolling = false;
}

/** @param {Record<string, string>} fields */
async function showPlan({ table, since, until, ...names }) {
  const message = find("#resend-message");
  message.textContent = "Counting the events…";
  try {
    const filter = {
      ...names,
      ...(since && { since: new Date(`${since}Z`).toISOString() }),
      ...(until && { until: new Date(`${until}Z`).toISOString() }),
    };
    // The relay requires `all` unless there is a filter other than the table.
    const selection = { ...filter, table, all: !Object.keys(filter).length };
    const plan = await submit({ ...selection, dry_run: true });
    message.textContent = "";
    askToStart(selection, describeFilter({ ...filter, table }), plan);
  } catch (error) {
    message.replaceChildren(make("p", { class: "error" }, ...prose(describeError(error))));
  }
}

/**
 * Lists the conditions of a request, with their labels.
 * @param {Record<string, string>} fields
 */
function describeFilter(fields) {
  /** @type {Record<string, Child>} */
  const conditions = {};
  for (const [name, label] of Object.entries(FILTER_LABELS)) {
    if (!fields[name]) continue;

    const isTime = name === "since" || name === "until";
    conditions[label] = isTime ? dateAndTime(fields[name]) : exactKey(fields[name]);
  }
  return Object.keys(conditions).length ? conditions : { Filter: "None, which selects every event" };
}

/**
 * @param {object} selection
 * @param {Record<string, Child>} filter The description of `selection`.
 * @param {ResendPlan} plan
 */
function askToStart(selection, filter, plan) {
  const content = [
    paragraph("Consumers will receive these events, whether or not they already have them. This cannot be undone."),
    paragraph("Newer events of their keys are included, even if they are written after this plan, so more events may be sent."),
    ...describePlan(filter, plan),
  ];
  confirmAction({ title: `Resend ${counted(plan.sendable, "event")}?`, content, confirmLabel: "Start resend" }, async () => {
    try {
      await submit(selection);
      patch(find("#resend-progress"), [paragraph("Starting…")]);
      isResendOpen = true;
    } finally {
      // The resend may have started even if its answer was lost.
      pollAt = 0;
    }
  });
}

/**
 * Submits a request, waits until the relay has counted its events, and returns the plan.
 * @param {object} body
 */
async function submit(body) {
  /** @type {{number: number}} */
  const { number } = await ask("resend", body);
  for (let delay = FIRST_PLAN_POLL_MS; ; delay = ACTIVE_POLL_INTERVAL_MS) {
    await new Promise((resolve) => setTimeout(resolve, delay));
    if (document.hidden) continue;

    /** @type {ResendStatus} */
    const { request } = await ask("resend");
    if (request?.number !== number) throw new Error("Another request has replaced this one. Check the progress before you try again.");
    if (request.error) throw Object.assign(new Error(request.error.error), { fix: request.error.fix });
    if (request.plan) return request.plan;
  }
}

/**
 * @param {Record<string, Child>} filter
 * @param {ResendPlan} plan
 */
function describePlan(filter, plan) {
  const destinations = plan.destinations.map((it) => `${counted(it.events, "event")} to ${it.destination} (sink ${it.sink})`);
  const facts = factList({
    ...filter,
    Selected: `${counted(plan.events, "event")} of ${counted(plan.keys, "key")}`,
    Including: plan.later_events ? `${counted(plan.later_events, "later event")}, so that each key ends on its newest` : null,
    Destinations: destinations.join("\n"),
    "Parked keys": plan.parked ? `${counted(plan.parked, "event")} left out` : null,
    Uncertain: plan.uncertain ? `${counted(plan.uncertain, "event")} of parked keys may be left out` : null,
    Skipped: plan.skipped ? `${counted(plan.skipped, "event")} left out` : null,
    Dead: plan.dead ? `${counted(plan.dead, "event")} left out` : null,
    "No route": plan.unrouted ? `${counted(plan.unrouted, "event")} left out` : null,
  });
  return [facts, ...plan.notes.map(paragraph)];
}

/** @param {ResendProgress} resend */
function describeProgress(resend) {
  const summary = `${STATE_LABELS[resend.state]}: sent ${resend.sent.toLocaleString("en")} of ${counted(resend.events, "event")}`;
  const facts = factList({
    "Waiting for": resend.waiting_for && paragraph(resend.waiting_for),
    "Not sent": resend.not_sent ? counted(resend.not_sent, "event") : null,
    "Left out": resend.omitted_keys ? counted(resend.omitted_keys, "key") : null,
    Incomplete: resend.incomplete_keys ? `${counted(resend.incomplete_keys, "key")} stopped before the newest event` : null,
    Reasons: resend.reasons.length ? make("div", {}, ...resend.reasons.map(paragraph)) : null,
    Ended: resend.ended_at && dateAndTime(resend.ended_at),
  });
  const description = [make("h3", {}, summary), facts];
  if (resend.state !== "running") return description;

  const bar = make("progress", { "aria-label": "Resend", value: String(resend.sent), max: String(resend.events) });
  return [...description, bar, button("cancel-resend", "Cancel resend…", () => askToCancel(resend))];
}

/** @param {ResendProgress} resend */
function askToCancel({ requested_at: requestedAt }) {
  const content = [paragraph("The keys that have begun are completed first, so that each ends on its newest event.")];
  confirmAction({ title: "Cancel the resend?", content, confirmLabel: "Cancel resend" }, async () => {
    /** @type {{note: string | null}} */
    const { note } = await ask("resend/cancel", { requested_at: requestedAt });
    pollAt = 0;
    announce(note ?? "Asked the relay to cancel the resend.");
  });
}

/** @param {string} text */
function paragraph(text) {
  return make("p", {}, ...prose(text));
}
