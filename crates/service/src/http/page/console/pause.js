// Pauses and resumes a sink.

import { ask } from "./api.js";
import { confirmAction, textField } from "./dialog.js";
import { make } from "./dom.js";
import { announce } from "./notice.js";
import { button, factList } from "./render.js";

/** @import { Page, Pause } from "./types.js" */

/** A change that the page has not shown after this time was undone or lost. */
const MAX_PENDING_MS = 30_000;

/**
 * The stored changes that the relay's status does not show yet, by sink. `seen` is the start of the pause before the change.
 * @type {Map<string, {label: string, seen: string | undefined, at: number}>}
 */
const pendingChanges = new Map();

/**
 * Returns the button that pauses the sink, or ends its current pause. It keeps one key, so that the focus stays.
 * @param {string} sink
 * @param {Page} page
 */
export function pauseButton(sink, page) {
  // A Cassandra relay cannot pause.
  if (page.group || page.absence) return null;

  const key = buttonKey(sink);
  const pause = page.paused.find((it) => it.sink === sink);
  const pending = pendingChanges.get(sink);
  if (pending && pending.seen === pause?.since && Date.now() < pending.at + MAX_PENDING_MS) {
    return button(key, pending.label, () => null, { "aria-disabled": "true" });
  }
  pendingChanges.delete(sink);

  if (pause) return button(key, "Resume…", () => askToResume(pause), { "aria-label": `Resume ${sink}` });
  return button(key, "Pause…", () => askToPause(sink), { "aria-label": `Pause ${sink}` });
}

/** @param {string} sink */
function buttonKey(sink) {
  return `pause ${sink}`;
}

/**
 * Disables the sink's buttons, from now until the page shows the change.
 * @param {string} sink
 * @param {string} label
 * @param {string} [seen]
 */
function showPending(sink, label, seen) {
  pendingChanges.set(sink, { label, seen, at: Date.now() });
  for (const element of document.querySelectorAll("button")) {
    if (element.dataset.key !== buttonKey(sink)) continue;

    element.textContent = label;
    element.onclick = null;
    element.removeAttribute("aria-label");
    element.setAttribute("aria-disabled", "true");
  }
}

/** @param {string} sink */
function askToPause(sink) {
  const content = [
    make("p", {}, "Its events wait in the database, and are delivered in order when it resumes. The pause survives a restart."),
    textField("Reason, which anyone who can read the status sees", { name: "reason" }),
    textField("Resume automatically after (optional)", { name: "for", placeholder: "such as 30m or 2h" }),
  ];
  confirmAction({ title: `Pause sink ${sink}?`, content, confirmLabel: "Pause" }, async (fields) => {
    /** @type {{warnings: string[]}} */
    const { warnings } = await ask("pause", { sink, ...fields, seen_pauses: {} });
    showPending(sink, "Pausing…");
    announce(`Requested a pause of \`${sink}\`. The sink shows “paused” once this relay has nothing in flight.`, ...warnings);
  });
}

/** @param {Pause} pause */
function askToResume({ sink, operator, reason, since }) {
  const content = [make("p", {}, "Its waiting events will be delivered in order."), factList({ "Paused by": operator, "Paused for": reason })];
  confirmAction({ title: `Resume sink ${sink}?`, content, confirmLabel: "Resume" }, async () => {
    /** @type {{warnings: string[]}} */
    const { warnings } = await ask("resume", { sink, seen_pauses: { [sink]: since } });
    showPending(sink, "Resuming…", since);
    announce(`Ended the pause of \`${sink}\`.`, ...warnings);
  });
}
