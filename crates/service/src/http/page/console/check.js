// Runs `pgoutbox check` on the relay, and shows its findings.

import { ask, describeError } from "./api.js";
import { find, make, patch } from "./dom.js";
import { fixBlock } from "./fix.js";
import { clock } from "./format.js";
import { announceError } from "./notice.js";
import { SEVERITY_TONES, button, note, panelHead, prose, tonedRow } from "./render.js";

/** @import { Finding, Page, Tone } from "./types.js" */

/** @type {Record<Finding["severity"], Tone>} */
const FINDING_TONES = { ok: "good", warning: "warning", error: "bad" };

/** @param {Page} page */
export function displayCheck(page) {
  const { is_running: isRunning, at, findings } = page.check;
  const idleLabel = at ? "Run again" : "Run the check";
  // Unlike `disabled`, this attribute lets the button keep the focus.
  const run = button("check", isRunning ? "Running…" : idleLabel, () => start(page), { "aria-disabled": isRunning ? "true" : null });
  const rows = findings.map(({ severity, subject, message, fix }, index) => tonedRow(FINDING_TONES[severity] ?? "plain",
    make("p", {}, make("b", {}, ...prose(subject)), " ", ...prose(message)), fix ? fixBlock(fix, `check ${index}`) : null));
  const subtitle = note(`It tests the setup and the connections, and sends no event.${at ? ` It last ran at ${clock(at)}.` : ""}`);
  patch(find("#check"), [
    panelHead(["Check"], subtitle, run),
    make("ul", { id: "check-problems", class: "rows" }, ...(at ? problemRows(page) : [])),
    make("ul", { class: "rows", "aria-live": "polite" }, ...rows),
  ]);
}

/**
 * Lists the relay's current problems, such as a pause or a failing webhook, beside which every finding can be good.
 * @param {Page} page
 */
function problemRows({ attention }) {
  const problems = attention.filter((entry) => entry.section === "problems");
  return problems.map(({ severity, cause }) =>
    tonedRow(SEVERITY_TONES[severity], make("p", {}, make("b", {}, "running relay"), " ", ...prose(cause))));
}

/**
 * Returns a button that starts the check from another tab, and leads to its findings.
 * @param {Page} page
 */
export function checkButton(page) {
  return button("check", "Run the check", () => {
    location.hash = "#system";
    start(page);
  }, { class: "main" });
}

/** @param {Page} page */
async function start(page) {
  if (page.check.is_running) return;
  try {
    await ask("check", {});
  } catch (error) {
    announceError(describeError(error));
  }
}
