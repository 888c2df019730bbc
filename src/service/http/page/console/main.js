// Updates the operator's console, which is the part of the web UI that acts on the relay. The page calls it after each poll.

import { find } from "../dom.js";
import { topEntries } from "./causes.js";
import { displayFlow } from "./flow.js";
import { displayInstances } from "./instances.js";
import { displayParkedKeys } from "./parked.js";
import { counted } from "./render.js";
import { displayResend } from "./resend.js";

/** @import { Page } from "./types.js" */

/** @param {Page} page */
export function displayConsole(page) {
  displayFlow(page);
  displayInstances(page);
  displayParkedKeys(page);
  displayResend();
  displayBacklogWarning(page);
}

/**
 * Warns above the latest events, which look healthy during an outage because queued events are not among them.
 * @param {Page} page
 */
function displayBacklogWarning({ undelivered_events: undelivered, window_at_limit: mayBeMore, attention }) {
  const warning = find("#backlog");
  warning.hidden = !undelivered || !topEntries({ attention }).length;
  warning.textContent = `Not delivered yet: ${mayBeMore ? "at least " : ""}${counted(undelivered, "event")}. This list omits events that are queued for a sink.`;
}
