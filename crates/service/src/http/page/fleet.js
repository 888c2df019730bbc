// Shows the overview of a directory of relays: a verdict, the worst problem, three totals, and every relay with the worst first.
// A figure that is unknown stays empty, and is never shown as zero.

import { ask, describeError } from "./console/api.js";
import { find, make, patch } from "./console/dom.js";
import { fixBlock, fixParts } from "./console/fix.js";
import { bytes, capitalized, counted, duration, number, rate, sum } from "./console/format.js";
import { SEVERITY_TONES, mark, note, sentence, table } from "./console/render.js";
import { takeTokenFromLink } from "./console/token.js";

/** @import { Child } from "./console/dom.js" */
/** @import { Severity, Tone } from "./console/types.js" */

/** @typedef {{severity: Severity, cause: string, fix: string | null}} Problem */

/**
 * @typedef {object} Relay
 * @property {string} name
 * @property {"starting" | "running" | "restarting" | "refused" | "stopping" | "stopped" | "removed"} state The state of its process.
 * @property {string | null} relay_state What the relay itself reports, such as `streaming`, or null without an answer.
 * @property {number} restarts
 * @property {Problem | null} problem
 * @property {number | null} lag_seconds
 * @property {number | null} lag_bytes
 * @property {number | null} events_per_second
 * @property {number | null} parked
 */

/**
 * @typedef {object} Fleet The answer of `/status`.
 * @property {string} version
 * @property {string} directory
 * @property {Problem | null} problem A problem of the directory as a whole.
 * @property {Relay[]} relays The worst comes first.
 * @property {boolean} [isAbsent] Whether this only stands in for an answer.
 */

const POLL_INTERVAL_MS = 2000;
const HEADINGS = ["Relay", "State", "Problem", "Lag", "Delivered", "Parked"];
const NUMERIC_HEADINGS = ["Lag", "Delivered", "Parked"];

const filter = /** @type {HTMLInputElement} */ (find("#filter"));
/** @type {Relay[]} */
let latestRelays = [];
/** Numbers the polls, so that only the latest one is shown and schedules the next. */
let latestPoll = 0;
let timer = 0;

// The overview needs no token, but keeps it for the consoles of its relays.
takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);
filter.addEventListener("input", displayList);
document.addEventListener("visibilitychange", poll);
poll();

async function poll() {
  clearTimeout(timer);
  if (document.hidden) return;

  latestPoll += 1;
  const thisPoll = latestPoll;
  const fleet = await readFleet();
  if (thisPoll !== latestPoll) return;

  timer = setTimeout(poll, POLL_INTERVAL_MS);
  latestRelays = fleet.relays;
  displayVerdict(fleet);
  displayProblems(fleet);
  displayTotals(fleet.relays);
  displayList();
}

/** @returns {Promise<Fleet>} */
async function readFleet() {
  try {
    return await ask("status");
  } catch (error) {
    const cause = `pgoutbox is not running, or this browser cannot reach it (${describeError(error)})`;
    const fix = "check that it is running: run `pgoutbox status` on its host, and read its log; this page reconnects by itself";
    return { isAbsent: true, version: "", directory: "", problem: { severity: "critical", cause, fix }, relays: [] };
  }
}

/** @param {Relay} relay */
function needsAttention({ problem }) {
  return problem !== null && problem.severity !== "info";
}

/** @param {Relay} relay */
function stateOf({ state, relay_state }) {
  return state === "running" ? relay_state ?? state : state;
}

/**
 * @param {Relay} relay
 * @returns {Tone}
 */
function toneOf(relay) {
  if (relay.problem) return SEVERITY_TONES[relay.problem.severity];
  return ["streaming", "standby"].includes(stateOf(relay)) ? "good" : "plain";
}

/** @param {Fleet} fleet */
function displayVerdict(fleet) {
  const { tone, text } = verdict(fleet);
  document.title = `${text} – pgoutbox`;
  find("#now").dataset.tone = tone;
  patch(find("#state"), [mark(tone), text]);
  patch(find("#instance"), [fleet.isAbsent ? null : `${fleet.directory} · version ${fleet.version}`]);

  /** @type {Map<string, number>} */
  const states = new Map();
  for (const state of fleet.relays.map(stateOf)) states.set(state, (states.get(state) ?? 0) + 1);
  const isAllWell = tone === "good" && states.size === 1 && states.has("streaming");
  const counts = [...states].map(([state, count]) => `${number(count)}\u00a0${state}`);
  patch(find("#since"), [isAllWell ? "Nothing needs your attention." : counts.join(" · ")]);
}

/**
 * @param {Fleet} fleet
 * @returns {{tone: Tone, text: string}}
 */
function verdict({ isAbsent, problem, relays }) {
  if (isAbsent) return { tone: "bad", text: "The relays do not answer" };

  const troubled = relays.filter(needsAttention);
  const share = (/** @type {number} */ count) => `${number(count)} of ${counted(relays.length, "relay")}`;
  if (troubled.length) {
    return { tone: toneOf(troubled[0]), text: `${share(troubled.length)} ${troubled.length === 1 ? "needs" : "need"} attention` };
  }
  if (problem) return { tone: SEVERITY_TONES[problem.severity], text: "The directory needs attention" };

  const running = relays.filter((relay) => relay.state === "running").length;
  if (!running) return { tone: "plain", text: "No relay is running" };
  if (running < relays.length) return { tone: "plain", text: `${share(running)} ${running === 1 ? "is" : "are"} running` };
  return { tone: "good", text: running === 1 ? "The relay is running" : `All ${number(running)} relays are running` };
}

/**
 * Shows the worst problem as a card. The directory's problem has no row in the list, so it is shown in any case.
 * @param {Fleet} fleet
 */
function displayProblems({ isAbsent, problem: directoryProblem, relays }) {
  const worst = relays.find(needsAttention);
  if (!worst?.problem) {
    patch(find("#problems"), [directoryProblem && card(directoryProblem, [isAbsent ? "Cause" : "Directory"])]);
    return;
  }

  // Relays usually share their broker or their server, and then they fail together.
  const { cause } = worst.problem;
  const alike = relays.filter((relay) => relay !== worst && relay.problem?.cause === cause).length;
  const subject = make("span", {}, "Relay ", nameOf(worst), alike ? ` and ${counted(alike, "other")}` : null);
  patch(find("#problems"), [card(worst.problem, [subject]), directoryProblem && furtherLine(directoryProblem)]);
}

/**
 * @param {Problem} problem
 * @param {Child[]} subject
 */
function card({ severity, cause, fix }, subject) {
  const { words, controls, commands } = fixParts(fix ?? "read the log", "problem");
  return make("article", { id: "problem", class: "panel", "data-tone": SEVERITY_TONES[severity], "aria-label": "Problem" },
    make("div", {}, make("p", { class: "label" }, ...subject), make("h2", { id: "sentence", class: "statement" }, ...sentence(cause))),
    make("div", { id: "fix" }, make("p", { class: "label" }, "Next step"),
      make("p", { class: "statement" }, ...words), make("div", { class: "tools" }, ...controls)),
    ...commands);
}

/** @param {Problem} problem */
function furtherLine({ severity, cause, fix }) {
  return make("div", { class: "panel" }, make("details", { class: "further" },
    make("summary", {}, mark(SEVERITY_TONES[severity]), ...sentence(`also: ${cause}`)),
    make("div", {}, fixBlock(fix ?? "read the log", "directory"))));
}

/** @param {Relay[]} relays */
function displayTotals(relays) {
  const known = (/** @type {(number | null)[]} */ values) => values.filter((value) => value !== null);
  const rates = known(relays.map((relay) => relay.events_per_second));
  const lags = known(relays.map((relay) => relay.lag_seconds));
  const parked = known(relays.map((relay) => relay.parked));
  const highestLag = Math.max(...lags);
  const slowest = highestLag >= 1 ? relays.find((relay) => relay.lag_seconds === highestLag) : undefined;
  const countAboveZero = (/** @type {number[]} */ values) => values.filter((value) => value > 0).length;
  const [delivering, parking] = [countAboveZero(rates), countAboveZero(parked)];

  patch(find("#totals"), relays.length ? [
    total("Delivered", rates.length ? rate(sum(rates)) : null, delivering ? `by ${counted(delivering, "relay")}` : null),
    total("Highest lag", lags.length ? formatLag(highestLag) : null, slowest ? `in ${slowest.name}` : null),
    total("Parked", parked.length ? number(sum(parked)) : null, parking ? `in ${counted(parking, "relay")}` : null),
  ] : []);
}

/**
 * @param {string} label
 * @param {string | null} value It is null if no relay knows the figure.
 * @param {string | null} origin Says which relays the figure comes from.
 */
function total(label, value, origin) {
  return make("div", { class: "panel figure" }, make("h2", { class: "label" }, label),
    make("div", { class: "reading" },
      make("p", { class: value === null ? "big words" : "big" }, value ?? "Unknown"),
      origin && make("p", { class: "second note" }, make("b", {}, origin))));
}

function displayList() {
  const words = filter.value.toLowerCase().split(/\s+/);
  const matching = latestRelays.filter((relay) => {
    const text = `${relay.name} ${stateOf(relay)} ${relay.problem?.cause ?? ""}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });

  find("#relays").hidden = !latestRelays.length;
  const all = number(latestRelays.length);
  patch(find("#listed"), [matching.length < latestRelays.length ? `${number(matching.length)} of ${all}` : `${all}, the worst first`]);
  patch(find("#relay-list"), [matching.length ? table(HEADINGS, NUMERIC_HEADINGS, matching.map(row)) : note("No relay matches the filter.")]);
}

/** @param {Relay} relay */
function row(relay) {
  const { name, restarts, problem, lag_seconds, lag_bytes, events_per_second, parked } = relay;
  const lagInBytes = lag_bytes === null ? null : bytes(lag_bytes);
  return {
    attributes: { "data-key": name },
    cells: [
      [mark(toneOf(relay)), nameOf(relay)],
      [capitalized(stateOf(relay)), restarts ? make("span", { class: "note" }, ` · ${counted(restarts, "restart").replace(" ", "\u00a0")}`) : null],
      problem && problemCell(problem, name),
      lag_seconds === null ? lagInBytes : formatLag(lag_seconds),
      events_per_second === null ? null : rate(events_per_second),
      parked === null ? null : number(parked),
    ],
  };
}

/**
 * Links to a relay's console, which exists only while its process runs.
 * @param {Relay} relay
 */
function nameOf({ name, state }) {
  return state === "running" ? make("a", { href: `relays/${encodeURIComponent(name)}/` }, name) : name;
}

/**
 * Returns the cause, which unfolds to show its fix.
 * @param {Problem} problem
 * @param {string} relayName
 */
function problemCell({ severity, cause, fix }, relayName) {
  const words = [make("span", { class: "unseen" }, `${capitalized(severity)}: `), ...sentence(cause)];
  return fix ? make("details", {}, make("summary", {}, ...words), fixBlock(fix, `relay ${relayName}`)) : words;
}

/** @param {number} seconds */
function formatLag(seconds) {
  return duration(seconds < 1 ? Number(seconds.toFixed(1)) : seconds);
}
