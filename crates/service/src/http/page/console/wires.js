// Draws the wires between two columns of the flow. A wire's width follows its rate, and one that delivers nothing is dashed.

import { make, makeSvg } from "./dom.js";

/** @import { Tone } from "./types.js" */

/** @typedef {{from: number, to: number, rate: number, tone: Tone}} Wire It joins two rows, which are given by their indexes. */

const MIN_WIDTH = 1.5;
const MAX_WIDTH = 6;

/**
 * @param {Wire[]} wires Those that join the same rows are drawn as one.
 * @param {number} leftRows
 * @param {number} rightRows
 * @param {number | null} totalRate The rate of the widest possible wire, or null if nobody here knows whether events flow.
 */
export function drawWires(wires, leftRows, rightRows, totalRate) {
  /** @type {Map<string, Wire>} */
  const bundles = new Map();
  for (const wire of wires.filter(({ from, to }) => from >= 0 && to >= 0)) {
    const key = `${wire.from} ${wire.to}`;
    bundles.set(key, { ...wire, rate: wire.rate + (bundles.get(key)?.rate ?? 0) });
  }

  const paths = [...bundles.values()].map(({ from, to, rate, tone }) => {
    const start = ((from + 0.5) / leftRows) * 100;
    const end = ((to + 0.5) / rightRows) * 100;
    const share = totalRate ? Math.min(rate / totalRate, 1) : 0;
    const idleClass = totalRate === null ? "unmeasured" : "still";
    return makeSvg("path", {
      d: `M0 ${start}C50 ${start} 50 ${end} 100 ${end}`,
      class: rate ? null : idleClass,
      "data-tone": tone,
      "stroke-width": (MIN_WIDTH + Math.sqrt(share) * (MAX_WIDTH - MIN_WIDTH)).toFixed(1),
    });
  });
  return make("div", { class: "wires", "aria-hidden": "true" }, makeSvg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, ...paths));
}
