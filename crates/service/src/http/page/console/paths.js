// Works out the traffic and the trouble of each table, route and sink, and chooses those that fit on the overview.

import { tablesWithStuckKeys } from "./parked.js";
import { sinkState, sinkTotals, stuckDestinations } from "./summary.js";

/** @import { Page, Tone } from "./types.js" */

/**
 * A table, a route or a sink.
 * @typedef {object} Stop
 * @property {string} key The name of a table or a sink, or the index of a route.
 * @property {{rate: number, queued: number} | null} traffic It is null if it is not measured, because zeros would be wrong.
 * @property {{tone: Tone, text: string} | null} trouble
 */

/** A stop that is shown keeps its place until another is this much busier, so that similar ones do not keep swapping. */
const INCUMBENT_ADVANTAGE = 1.5;
const NO_TRAFFIC = { rate: 0, queued: 0 };

/**
 * Returns the configured tables, followed by those that match a pattern and have events or trouble.
 * @param {Page} page
 * @returns {Stop[]}
 */
export function tableStops(page) {
  /** @type {Map<string, Stop["trouble"]>} */
  const troubles = new Map();
  for (const table of tablesWithStuckKeys()) troubles.set(table, { tone: "warning", text: "stuck keys" });
  for (const table of page.source.tables_with_gaps) troubles.set(table, page.backfill ? { tone: "plain", text: "backfill" } : { tone: "warning", text: "has a gap" });
  for (const { kind, subject, severity } of page.attention) {
    if (kind === "missing_column" && subject) troubles.set(subject, { tone: severity === "critical" ? "bad" : "warning", text: "held" });
  }

  /** @type {Map<string, typeof NO_TRAFFIC>} */
  const measured = new Map();
  for (const { table, rate, queued } of page.traffic.flatMap((row) => row.paths)) {
    const before = measured.get(table) ?? NO_TRAFFIC;
    measured.set(table, { rate: before.rate + rate, queued: before.queued + queued });
  }

  // The relay measures only the busiest tables of a route, so a table that it omits may not be idle.
  const unmeasured = page.traffic.length && !hasUnlistedTables(page) ? NO_TRAFFIC : null;
  const names = new Set([...page.topology.tables, ...[...measured.keys(), ...troubles.keys()].sort()]);
  return [...names].map((key) => ({ key, traffic: measured.get(key) ?? unmeasured, trouble: troubles.get(key) ?? null }));
}

/**
 * Whether some events belong to tables that the relay does not list.
 * @param {Page} page
 */
export function hasUnlistedTables(page) {
  const surplus = sinkTotals(page).map(({ routes, paths }) => load(routes) - load(paths));
  return surplus.some((events) => events > 0.01);
}

/** @param {(typeof NO_TRAFFIC)[]} rows */
function load(rows) {
  return rows.reduce((total, { rate, queued }) => total + rate + queued, 0);
}

/**
 * @param {Page} page
 * @returns {Stop[]}
 */
export function routeStops(page) {
  const measured = new Map(page.traffic.flatMap((row) => row.routes).map((traffic) => [traffic.route, traffic]));
  const stuck = stuckRoutes(page);
  return page.topology.routes.map(({ sink }, index) => ({
    key: String(index),
    traffic: sink !== null && page.traffic.length ? measured.get(index) ?? NO_TRAFFIC : null,
    trouble: stuck.has(index) ? { tone: "warning", text: "stuck" } : null,
  }));
}

/**
 * Returns the indexes of the routes that are known to lead to a stuck destination, because no other route can produce it.
 * @param {Page} page
 */
function stuckRoutes(page) {
  /** @type {Set<number>} */
  const indexes = new Set();
  for (const { name: sink } of page.topology.sinks) {
    const routes = [...page.topology.routes.entries()].filter(([, route]) => route.sink === sink);
    for (const { name } of stuckDestinations(sink, page)) {
      const fitting = routes.filter(([, route]) => fitsTemplate(name, route.destination ?? ""));
      if (fitting.length === 1) indexes.add(fitting[0][0]);
    }
  }
  return indexes;
}

/**
 * @param {Page} page
 * @returns {Stop[]}
 */
export function sinkStops(page) {
  return page.topology.sinks.map(({ name }) => {
    const total = sinkTotals(page).find((row) => row.sink === name);
    const state = sinkState(name, page);
    return { key: name, traffic: total ? { rate: total.rate, queued: total.waiting } : null, trouble: state.tone === "good" ? null : state };
  });
}

/**
 * Returns `count` of the stops in their original order: the troubled ones and the busiest. Unless there is room for only one,
 * trouble never displaces the busiest of all.
 * @param {Stop[]} stops
 * @param {number} count
 * @param {Set<string>} incumbents The keys of the previous choice.
 */
export function chooseStops(stops, count, incumbents) {
  const weight = (/** @type {Stop} */ { key, traffic }) => load([traffic ?? NO_TRAFFIC]) * (incumbents.has(key) ? INCUMBENT_ADVANTAGE : 1);
  const busiest = [...stops].sort((a, b) => weight(b) - weight(a));
  const troubled = ["bad", "warning", "plain"].flatMap((tone) => busiest.filter((stop) => stop.trouble?.tone === tone));
  const ranked = new Set([...troubled.slice(0, Math.max(count - 1, 1)), ...busiest]);
  const chosen = new Set([...ranked].slice(0, count));
  return stops.filter((stop) => chosen.has(stop));
}

/**
 * Says which events a route takes.
 * @param {Page} page
 * @param {number} index
 */
export function routeSelection(page, index) {
  return page.topology.routes[index].conditions.join(" and ") || (index ? "all other events" : "all events");
}

/**
 * Whether a route's template can produce this destination.
 * @param {string} destination
 * @param {string} template
 */
function fitsTemplate(destination, template) {
  if (template.includes("(then renamed)")) return true;
  const [first, ...literals] = template.split(/\$\{[^}]*\}/);
  const last = literals.pop();
  if (last === undefined) return destination === first;
  return destination.startsWith(first) && destination.endsWith(last) && literals.every((literal) => destination.includes(literal));
}
