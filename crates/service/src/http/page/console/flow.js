// Draws the path of events from the tables through the routes to the sinks, with the rate and the backlog of each. A column that
// is too long shows its troubled and its busiest entries, and sums up the others in its last row.

import { find, make, patch } from "./dom.js";
import { counted, destinationLabel, rate, shortTime, sum } from "./format.js";
import { chooseStops, hasUnlistedTables, routeSelection, routeStops, sinkStops, tableStops } from "./paths.js";
import { pauseButton } from "./pause.js";
import { mark } from "./render.js";
import { isStandby, sinkKindLabel, sinkState, waitingCount } from "./summary.js";
import { drawWires } from "./wires.js";

/** @import { Child } from "./dom.js" */
/** @import { Stop } from "./paths.js" */
/** @import { Page } from "./types.js" */
/** @import { Wire } from "./wires.js" */

/** @typedef {{shown: Stop[], omitted: Stop[], rows: number}} Column */

const MAX_ROWS = 5;
const MAX_ROWS_BELOW_A_PROBLEM = 3;

/** @type {Record<"tables" | "routes" | "sinks", Set<string>>} The keys that each column shows. */
const shownKeys = { tables: new Set(), routes: new Set(), sinks: new Set() };

/** @param {Page} page */
export function displayFlow(page) {
  if (!page.topology.routes.length) return patch(find("#flow"), []);

  const maxRows = page.attention.some((entry) => entry.section === "problems") ? MAX_ROWS_BELOW_A_PROBLEM : MAX_ROWS;
  const allRoutes = routeStops(page);
  const tables = arrange("tables", tableStops(page), maxRows);
  const routes = arrange("routes", allRoutes, maxRows);
  const sinks = arrange("sinks", sinkStops(page), maxRows);
  const total = addUp(allRoutes);
  const totalRate = page.absence || isStandby(page) ? null : total?.rate ?? 0;
  const { database } = page.topology;

  // The omitted tables include those that the relay does not list, so their traffic is what the shown ones leave of the total.
  const ofShownTables = addUp(tables.shown);
  const ofOtherTables = total && {
    rate: Math.max(total.rate - (ofShownTables?.rate ?? 0), 0),
    queued: Math.max(total.queued - (ofShownTables?.queued ?? 0), 0),
  };
  const noTables = make("li", { class: "node more note" }, "Tables appear with their first events");

  patch(find("#flow"), [
    make("h2", { class: "label clipped" }, "Tables ", make("span", { id: "database", class: "note" }, database && `in ${database}`)),
    make("ul", { id: "flow-tables" }, ...tables.shown.map((table) => tableNode(table, page)),
      moreNode(tables, hasUnlistedTables(page) ? "More tables" : counted(tables.omitted.length, "more table"), ofOtherTables, page),
      tables.rows ? null : noTables),
    drawWires(wiresToRoutes(tables, routes, page), tables.rows || 1, routes.rows, totalRate),
    make("h2", { class: "label" }, isStandby(page) ? "Routes, whose rates only the active instance shows" : "Routes"),
    make("ul", { id: "flow-routes" }, ...routes.shown.map((route) => routeNode(route, page)),
      moreNode(routes, counted(routes.omitted.length, "more route"), addUp(routes.omitted), page)),
    drawWires(wiresToSinks(allRoutes, routes, sinks, page), routes.rows, sinks.rows, totalRate),
    make("h2", { class: "label" }, "Sinks"),
    make("ul", { id: "flow-sinks" }, ...sinks.shown.map((sink) => sinkNode(sink, page)),
      moreNode(sinks, counted(sinks.omitted.length, "more sink"), addUp(sinks.omitted), page)),
  ]);
}

/**
 * @param {keyof typeof shownKeys} name
 * @param {Stop[]} stops
 * @param {number} maxRows
 * @returns {Column}
 */
function arrange(name, stops, maxRows) {
  const shown = stops.length > maxRows ? chooseStops(stops, maxRows - 1, shownKeys[name]) : stops;
  shownKeys[name] = new Set(shown.map((stop) => stop.key));
  return { shown, omitted: stops.filter((stop) => !shown.includes(stop)), rows: Math.min(stops.length, maxRows) };
}

/**
 * Returns the index of the row that stands for `key`, or -1 if none does.
 * @param {Column} column
 * @param {string | number} key
 */
function rowOf({ shown, omitted }, key) {
  const index = shown.findIndex((stop) => stop.key === String(key));
  return index < 0 && omitted.length ? shown.length : index;
}

/** @param {Stop[]} stops */
function addUp(stops) {
  const known = stops.map((stop) => stop.traffic).filter((traffic) => traffic !== null);
  return known.length ? { rate: sum(known.map((it) => it.rate)), queued: sum(known.map((it) => it.queued)) } : null;
}

/**
 * @param {Column} tables
 * @param {Column} routes
 * @param {Page} page
 * @returns {Wire[]}
 */
function wiresToRoutes(tables, routes, page) {
  const paths = page.traffic.flatMap((row) => row.paths);
  if (paths.length) return paths.map((path) => ({ from: rowOf(tables, path.table), to: rowOf(routes, path.route), rate: path.rate, tone: "plain" }));

  // Until events show which routes a table uses, it may use any.
  const indexes = (/** @type {number} */ rows) => [...Array(rows).keys()];
  return indexes(tables.rows || 1).flatMap((from) => indexes(routes.rows).map((to) => ({ from, to, rate: 0, tone: "plain" })));
}

/**
 * @param {Stop[]} allRoutes
 * @param {Column} routes
 * @param {Column} sinks
 * @param {Page} page
 * @returns {Wire[]}
 */
function wiresToSinks(allRoutes, routes, sinks, page) {
  return allRoutes.flatMap(({ key, traffic, trouble }, index) => {
    const { sink } = page.topology.routes[index];
    if (sink === null) return [];
    const tone = sinkState(sink, page).tone === "bad" ? "bad" : trouble?.tone ?? "plain";
    return [{ from: rowOf(routes, key), to: rowOf(sinks, sink), rate: traffic?.rate ?? 0, tone }];
  });
}

/**
 * @param {Stop} table
 * @param {Page} page
 */
function tableNode({ key, traffic, trouble }, page) {
  return make("li", { class: "node", "data-key": key, "data-tone": trouble?.tone ?? null }, trouble && mark(trouble.tone),
    make("div", {}, clippedLine(key, make("b", {}, key)), factsLine([...trafficFacts(traffic, "queued", page), troubleFact(trouble)])));
}

/**
 * @param {Stop} route
 * @param {Page} page
 */
function routeNode({ key, traffic, trouble }, page) {
  const index = Number(key);
  const { sink, destination } = page.topology.routes[index];
  const selection = routeSelection(page, index);
  // The words around an exchange and its routing key would leave no room for the names.
  const names = destinationLabel(destination ?? "").replace(/^exchange (.*), routing key /, "$1, ");
  const target = sink === null ? "dropped" : `to ${sink}${names ? `: ${names}` : ""}`;
  const [ownRate = null, queued = null] = trafficFacts(traffic, "queued", page);
  return make("li", { class: "node", "data-key": key, "data-tone": trouble?.tone ?? null },
    make("span", { class: "order" }, String(index + 1)),
    make("div", {}, clippedLine(selection, selection), clippedLine(target, make("span", { class: "note" }, target))),
    make("p", { class: "note" }, ownRate, troubleFact(trouble) ?? queued));
}

/**
 * @param {Stop} sink
 * @param {Page} page
 */
function sinkNode({ key: name, traffic }, page) {
  const { tone, text, isPaused } = sinkState(name, page);
  const kind = sinkKindLabel(page.topology.sinks.find((sink) => sink.name === name)?.kind ?? "");
  const until = page.paused.find((pause) => pause.sink === name)?.until;
  const state = make("span", { class: tone === "good" ? null : "toned" }, until ? `${text} until ${shortTime(until)}` : text);
  return make("li", { class: "node", "data-key": name, "data-tone": tone }, mark(tone, isPaused),
    make("div", {},
      make("p", {}, make("b", {}, name), " ", make("span", { class: "note" }, `${kind} · `, state)),
      factsLine(trafficFacts(traffic, "waiting", page))),
    pauseButton(name, page));
}

/**
 * @param {Column} column
 * @param {string} label
 * @param {Stop["traffic"]} traffic
 * @param {Page} page
 */
function moreNode({ omitted }, label, traffic, page) {
  if (!omitted.length) return null;
  const troubled = omitted.filter(({ trouble }) => trouble && trouble.tone !== "plain").length;
  const trouble = troubled ? troubleFact({ tone: "warning", text: `${troubled} in trouble` }) : null;
  return make("li", { class: "node more" },
    make("div", {}, make("a", { href: "#sinks" }, label), factsLine([...trafficFacts(traffic, "waiting", page), trouble])));
}

/**
 * @param {Stop["traffic"]} traffic
 * @param {string} backlogWord
 * @param {Page} page
 */
function trafficFacts(traffic, backlogWord, page) {
  if (!traffic) return [];
  // A difference of sums can leave a rounding error.
  const facts = [make("b", { class: "rate" }, rate(Number(traffic.rate.toFixed(2))))];
  if (traffic.queued) facts.push(make("span", {}, `${waitingCount(traffic.queued, page)} ${backlogWord}`));
  return facts;
}

/** @param {Stop["trouble"]} trouble */
function troubleFact(trouble) {
  return trouble && make("span", { class: "toned", "data-tone": trouble.tone }, trouble.text);
}

/** @param {Child[]} facts */
function factsLine(facts) {
  return make("p", { class: "note clipped" }, ...facts.filter(Boolean).flatMap((fact, index) => (index ? [" · ", fact] : [fact])));
}

/**
 * @param {string} fullText It is shown as a tooltip, because the line may be cut off.
 * @param {Child[]} content
 */
function clippedLine(fullText, ...content) {
  return make("p", { class: "clipped", title: fullText }, ...content);
}
