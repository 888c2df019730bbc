// Builds the small parts that several tabs share.

import { make, makeSvg } from "./dom.js";
import { capitalized } from "./format.js";

/** @import { Attributes, Child } from "./dom.js" */
/** @import { Severity, Tone } from "./types.js" */

/** @type {Record<Severity, Tone>} */
export const SEVERITY_TONES = { critical: "bad", warning: "warning", info: "plain" };

const CIRCLE = "M8 1.2a6.8 6.8 0 1 0 0 13.6A6.8 6.8 0 0 0 8 1.2z";

/** Each tone has its own shape, so that no meaning depends on color. */
const ICONS = {
  good: { isSolid: true, outline: CIRCLE, sign: "M5 8.3l2.1 2.1L11 6" },
  warning: { isSolid: true, outline: "M8 1.5l7 12.7H1z", sign: "M8 6v3.4M8 12v.1" },
  bad: { isSolid: true, outline: "M5.1 1h5.8L15 5.1v5.8L10.9 15H5.1L1 10.9V5.1z", sign: "M5.5 5.5l5 5M10.5 5.5l-5 5" },
  plain: { isSolid: false, outline: CIRCLE, sign: "M8 7.5v3.7M8 5v.1" },
  paused: { isSolid: false, outline: CIRCLE, sign: "M6.4 5.7v4.6M9.6 5.7v4.6" },
  copy: { isSolid: false, outline: "M6 6h8v8H6z", sign: "M3.5 10H2V2h8v1.5" },
};

/**
 * @param {keyof typeof ICONS} name
 * @param {Attributes} [attributes]
 */
export function icon(name, attributes = {}) {
  const { isSolid, outline, sign } = ICONS[name];
  return makeSvg("svg", { class: "icon", viewBox: "0 0 16 16", "aria-hidden": "true", ...attributes },
    makeSvg("path", { d: outline, class: isSolid ? "solid" : null }), makeSvg("path", { d: sign }));
}

/**
 * Returns the shape of a tone, which must stand beside words that say the same.
 * @param {Tone} tone
 * @param {boolean} [isPaused]
 */
export function mark(tone, isPaused = false) {
  return icon(isPaused ? "paused" : tone, { class: "icon mark", "data-tone": tone });
}

/**
 * Renders a text of the relay, in which backticks enclose code. An unpaired one stays text.
 * @param {string} text
 * @returns {Child[]}
 */
export function prose(text) {
  return text.split(/`([^`]*)`/).map((part, index) => (index % 2 ? make("code", {}, part) : part));
}

/**
 * Renders a text of the relay that starts a sentence.
 * @param {string} text
 */
export const sentence = (text) => prose(capitalized(text));

/**
 * Renders a key exactly, so that no two look alike. Each blank gets a mark, which is not copied with the text.
 * @param {string} key
 */
export function exactKey(key) {
  if (key === "") return make("i", {}, "(empty)");
  const parts = key.split(/([\s\p{Cc}])/u).map((part, index) => (index % 2 ? make("span", { class: "blank" }, part) : part));
  return make("span", { class: "exact" }, ...parts.filter((part) => part !== ""));
}

/** @param {Child[]} content */
export const note = (...content) => make("p", { class: "note" }, ...content);

/**
 * @param {string} key Identifies the button for `patch`.
 * @param {Child} label
 * @param {() => unknown} action
 * @param {Attributes} [attributes]
 */
export function button(key, label, action, attributes = {}) {
  const element = make("button", { type: "button", "data-key": key, ...attributes }, label);
  element.onclick = action;
  return element;
}

/**
 * Returns an item for a list of the class `rows`.
 * @param {Tone} tone
 * @param {Child[]} content
 */
export function tonedRow(tone, ...content) {
  return make("li", { "data-tone": tone }, mark(tone), make("div", {}, ...content));
}

/**
 * Returns the top of a panel.
 * @param {Child[]} title
 * @param {Child} subtitle
 * @param {Child[]} controls
 */
export function panelHead(title, subtitle, ...controls) {
  return make("div", { class: "head" }, make("div", {}, make("h2", {}, ...title), subtitle), ...controls);
}

/**
 * Lists the facts that have a value, under their names.
 * @param {Record<string, Child> | [string, Child][]} facts
 */
export function factList(facts) {
  const list = make("dl", { class: "facts" });
  for (const [name, value] of Array.isArray(facts) ? facts : Object.entries(facts)) {
    if (value) list.append(make("dt", {}, name), make("dd", {}, value));
  }
  return list;
}

/**
 * Returns a table whose first column names the rows.
 * @param {string[]} headings
 * @param {string[]} numeric The headings of the columns that hold numbers.
 * @param {{attributes: Attributes, cells: (Child | Child[])[]}[]} rows
 */
export function table(headings, numeric, rows) {
  const classes = headings.map((heading) => (numeric.includes(heading) ? "number" : null));
  const head = headings.map((heading, column) => make("th", { scope: "col", class: classes[column] }, heading));
  const body = rows.map(({ attributes, cells: [name, ...values] }) => make("tr", attributes,
    make("th", { scope: "row" }, ...[name].flat()),
    ...values.map((value, index) => make("td", { class: classes[index + 1], "data-label": headings[index + 1] }, ...[value].flat()))));
  return make("table", {}, make("thead", {}, make("tr", {}, ...head)), make("tbody", {}, ...body));
}

/**
 * Links to a runbook. The URL comes from the configuration, so any scheme that could run a script is refused.
 * @param {string | null} url
 * @param {string} label
 */
export function runbookLink(url, label) {
  const link = make("a", { href: url, target: "_blank", rel: "noreferrer", "data-key": `${label} ${url}` }, label);
  return ["http:", "https:"].includes(link.protocol) ? link : make("span", {}, label);
}
