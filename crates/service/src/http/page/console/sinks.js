// Shows each sink with its destinations, and the lists of routes and tables, of which the overview has room for only a few.

import { find, make, patch } from "./dom.js";
import { clock, counted, destinationLabel, duration, rate, secondsBetween } from "./format.js";
import { chooseStops, hasUnlistedTables, routeSelection, routeStops, tableStops } from "./paths.js";
import { pauseButton } from "./pause.js";
import { mark, note, panelHead, prose, table } from "./render.js";
import { sinkKindLabel, sinkState, stuckDestinations, waitingCount } from "./summary.js";

/** @import { Child } from "./dom.js" */
/** @import { Stop } from "./paths.js" */
/** @import { Page, Traffic } from "./types.js" */

/** An error that holds back no event counts as current for this long. */
const RECENT_ERROR_SECONDS = 15;
const MAX_LISTED_DESTINATIONS = 40;
const MAX_LISTED_STOPS = 300;
const UNKNOWN = "–";

/** @param {Page} page */
export function displaySinks(page) {
  patch(find("#sink-list"), page.topology.sinks.map(({ name, kind }) => sinkPanel(name, kind, page)));

  displayStops("#all-routes", "Routes", routeStops(page), "The first route that matches an event takes it.", page, ({ key }) => {
    const index = Number(key);
    const { sink, destination } = page.topology.routes[index];
    return [`${index + 1}. ${routeSelection(page, index)}`, note(sink === null ? "dropped" : `to ${sink}: ${destinationLabel(destination ?? "")}`)];
  });
  const tablesNote = hasUnlistedTables(page) ? "Only the busiest tables of each route are measured." : "";
  displayStops("#all-tables", "Tables", tableStops(page), tablesNote, page, ({ key }) => [key]);
}

/**
 * @param {string} name
 * @param {string} kind
 * @param {Page} page
 */
function sinkPanel(name, kind, page) {
  const { tone, text, isPaused } = sinkState(name, page);
  const traffic = page.traffic.filter((row) => row.sink === name);
  const total = traffic.find((row) => row.destination === null);
  const rows = destinationRows(name, traffic, page);

  const listedRate = traffic.reduce((all, row) => all + (row === total ? 0 : row.rate), 0);
  const isPartial = total && total.rate - listedRate > 0.01;
  const summary = total
    ? `${rate(total.rate)} · ${waitingCount(total.waiting, page)} waiting${isPartial ? " · only the troubled and the busiest destinations are listed" : ""}`
    : "Its traffic is not measured now.";
  const hasUnlistedError = total?.waiting && total.last_error && secondsBetween(total.last_error.at, page.now) <= RECENT_ERROR_SECONDS
    && !traffic.some((row) => row !== total && row.last_error?.text === total.last_error?.text);
  const unlistedError = hasUnlistedError && total.last_error ? note(...prose(`Last error: ${total.last_error.text}`)) : null;
  const title = [mark(tone, isPaused), name, " ", make("span", { class: "note" }, `${sinkKindLabel(kind)} · ${text}`)];
  return make("div", { class: "panel sink", "data-key": name },
    panelHead(title, make("div", {}, make("p", { class: "note total" }, summary), unlistedError), pauseButton(name, page)),
    rows.length ? table(["Destination", "Rate", "Waiting", "Oldest", "p99", "Error"], ["Rate", "Waiting", "Oldest", "p99"], rows) : null);
}

/**
 * Returns the rows of the troubled destinations, followed by the others, which are sorted by name so that they keep their places.
 * @param {string} sink
 * @param {Traffic[]} traffic
 * @param {Page} page
 */
function destinationRows(sink, traffic, page) {
  const status = page.sinks.find((it) => it.name === sink);
  const stuck = new Map(stuckDestinations(sink, page).map((destination) => [destination.name, destination]));
  const blocked = new Set(status?.blocked.map((it) => it.destination));
  const openBreakers = new Set(status?.open_breakers?.map((it) => it.destination));
  const measured = new Map(traffic.map((row) => [row.destination, row]));
  const names = new Set([...stuck.keys(), ...blocked, ...[...measured.keys()].sort()]);
  const statedErrors = new Set();

  const errorOf = (/** @type {string} */ name) => {
    const row = measured.get(name);
    if (blocked.has(null) || (blocked.has(name) && !stuck.has(name))) return make("a", { href: "#overview" }, "see the problem");
    if (stuck.has(name)) return make("a", { href: "#parked" }, "see the parked events");
    if (!row?.last_error) return "none";

    const { at, text } = row.last_error;
    if (secondsBetween(at, page.now) > RECENT_ERROR_SECONDS || !row.waiting) return `none since ${clock(at)}`;
    if (statedErrors.has(text)) return "as above";
    statedErrors.add(text);
    return prose(`${clock(at)} ${text}`);
  };

  return [...names].filter((name) => name !== null).slice(0, MAX_LISTED_DESTINATIONS).map((name) => {
    const row = measured.get(name);
    const waiting = row?.waiting ?? stuck.get(name)?.events;
    const oldest = row?.oldest ?? stuck.get(name)?.since;
    const label = `${destinationLabel(name) || "no destination"}${openBreakers.has(name) ? " (circuit breaker open)" : ""}`;
    const cells = [
      [stuck.has(name) || blocked.has(name) ? mark("warning") : null, label],
      row ? rate(row.rate) : UNKNOWN,
      waiting === undefined ? UNKNOWN : waitingCount(waiting, page),
      oldest ? duration(secondsBetween(oldest, page.now)) : UNKNOWN,
      row?.p99 ? duration(row.p99) : UNKNOWN,
      errorOf(name),
    ];
    return { attributes: { class: "destination", "data-key": name }, cells };
  });
}

/**
 * @param {string} selector
 * @param {string} title
 * @param {Stop[]} stops
 * @param {string} remark
 * @param {Page} page
 * @param {(stop: Stop) => Child[]} describe
 */
function displayStops(selector, title, stops, remark, page, describe) {
  const rows = chooseStops(stops, MAX_LISTED_STOPS, new Set()).map((stop) => {
    const { key, traffic, trouble } = stop;
    const name = [...describe(stop), trouble && make("p", { class: "note toned", "data-tone": trouble.tone }, trouble.text)];
    return { attributes: { "data-key": key }, cells: [name, traffic ? rate(traffic.rate) : UNKNOWN, traffic ? waitingCount(traffic.queued, page) : UNKNOWN] };
  });
  const omitted = stops.length > rows.length ? ` This list omits ${counted(stops.length - rows.length, "quieter one")}.` : "";
  find(selector).hidden = !rows.length;
  patch(find(selector), [
    panelHead([title], note(remark + omitted)),
    make("div", { class: "scroll", role: "group", "aria-label": title, tabindex: 0, "data-key": "list" },
      table([title.slice(0, -1), "Rate", "Queued"], ["Rate", "Queued"], rows)),
  ]);
}
