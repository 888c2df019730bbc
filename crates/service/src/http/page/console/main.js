// Starts the web UI. While the page is visible, it polls the relay and updates every tab.

import { pageWithoutAnswer } from "./absence.js";
import { OVERVIEW_PATH, ask } from "./api.js";
import { displayCauses } from "./causes.js";
import { displayCheck } from "./check.js";
import { find } from "./dom.js";
import { displayEvents } from "./events.js";
import { displayFigures } from "./figures.js";
import { displayFlow } from "./flow.js";
import { displayInstances } from "./instances.js";
import { displayParkedKeys } from "./parked.js";
import { displayProblems } from "./problems.js";
import { displayResend } from "./resend.js";
import { displaySinks } from "./sinks.js";
import { displaySystem } from "./system.js";
import { startTabs } from "./tabs.js";
import { displayTokenNotice, takeTokenFromLink } from "./token.js";
import { displayVerdict } from "./verdict.js";

/** @import { HourPoint, Page } from "./types.js" */

const POLL_INTERVAL_MS = 1000;
const HISTORY_INTERVAL_MS = 3000;

/** @type {Page | null} */
let shown = null;
let historyReadAt = 0;
/** Whether the previous answer had traffic. The relay starts counting when it notices the page, so its first rates are zero. */
let wasTrafficCounted = false;
/** Numbers the polls, so that only the latest one is shown and schedules the next. */
let latestPoll = 0;
let timer = 0;

takeTokenFromLink();
// A link that is opened in this tab changes only the fragment, so the page is not loaded again.
addEventListener("hashchange", takeTokenFromLink);
startTabs();
find("#all-relays").hidden = OVERVIEW_PATH === null;
document.addEventListener("visibilitychange", poll);
poll();

async function poll() {
  clearTimeout(timer);
  if (document.hidden) return;

  latestPoll += 1;
  const thisPoll = latestPoll;
  const page = await readPage();
  if (thisPoll !== latestPoll) return;

  timer = setTimeout(poll, POLL_INTERVAL_MS);
  shown = page;
  const views = [
    displayVerdict, displayParkedKeys, displayProblems, displayFigures, displayFlow, displayCauses, displayEvents, displayResend,
    displaySinks, displaySystem, displayCheck, displayInstances, displayTokenNotice,
  ];
  for (const display of views) display(page);
}

/** @returns {Promise<Page>} */
async function readPage() {
  const wantsHistory = Date.now() - historyReadAt > HISTORY_INTERVAL_MS;
  try {
    /** @type {Omit<Page, "hour"> & {hour: HourPoint[] | null}} */
    const answer = await ask(`page.json?after=${shown?.last ?? 0}${wantsHistory ? "&hour" : ""}`);
    if (wantsHistory) historyReadAt = Date.now();
    const traffic = wasTrafficCounted ? answer.traffic : [];
    wasTrafficCounted = answer.traffic.length > 0;
    return { ...answer, traffic, hour: answer.hour ?? shown?.hour ?? [] };
  } catch (error) {
    return pageWithoutAnswer(error, shown);
  }
}
