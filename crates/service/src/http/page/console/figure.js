// Shows one large figure with its chart.

import { chartElement } from "./chart.js";
import { find, make, patch } from "./dom.js";
import { mark, sentence } from "./render.js";

/** @import { Chart } from "./chart.js" */
/** @import { Child } from "./dom.js" */
/** @import { Page, Tone } from "./types.js" */

/**
 * @typedef {object} Figure
 * @property {string} label
 * @property {string | null} value A quantity such as `1 h 49 min`, a few words, or null if it is unknown.
 * @property {string[]} metrics The figure takes the tone of the worst firing alert on one of these.
 * @property {[Child[], string] | null} second A smaller figure, and the words below it.
 * @property {{text: string, tone: Tone} | null} [caveat]
 * @property {Omit<Chart, "points" | "now">} chart
 */

/**
 * @param {string} id
 * @param {Figure | null} figure It is null if the relay has no such figure.
 * @param {Page} page
 */
export function displayFigure(id, figure, page) {
  const element = find(`#${id}`);
  element.hidden = !figure;
  if (!figure) return;

  const { label, value, second, caveat } = figure;
  const tone = toneOfAlerts(figure.metrics, page);
  const alarm = tone === "plain" ? [] : [mark(tone), make("span", { class: "unseen" }, tone === "bad" ? "Critical: " : "Warning: ")];
  const isQuantity = value !== null && /^\d/.test(value);
  const big = isQuantity ? withSmallUnits(value) : [value ?? "Unknown"];
  element.dataset.tone = tone;
  patch(element, [
    make("h2", { class: "label" }, label),
    make("div", { class: "reading" },
      make("p", { class: isQuantity ? "big" : "big words" }, ...alarm, ...big),
      second && make("p", { class: "second note" }, make("b", {}, ...second[0]), " ", second[1])),
    make("p", { class: "caveat", "data-tone": caveat?.tone ?? null }, ...sentence(caveat?.text ?? "")),
    chartElement(`${id}-chart`, { ...figure.chart, points: page.hour, now: page.now }),
  ]);
}

/**
 * @param {string[]} metrics
 * @param {Page} page
 * @returns {Tone}
 */
function toneOfAlerts(metrics, page) {
  const severities = page.alerts.filter((alert) => metrics.includes(alert.metric)).map((alert) => alert.severity);
  if (severities.includes("critical")) return "bad";
  return severities.includes("warning") ? "warning" : "plain";
}

/** @param {string} quantity */
function withSmallUnits(quantity) {
  return quantity.split(/( [^\d]+)/).map((part, index) => (index % 2 ? make("small", {}, part) : part));
}
