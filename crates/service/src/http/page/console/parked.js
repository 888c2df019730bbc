// Lists the parked events by key, one page at a time. An open key shows its events, which the operator can retry or skip.

import { ask, describeError } from "./api.js";
import { announceRetry, askToSkip } from "./cause-actions.js";
import { find, make, patch } from "./dom.js";
import { bytes, counted, dateAndTime, destinationLabel } from "./format.js";
import { announceError } from "./notice.js";
import { button, exactKey, factList, prose } from "./render.js";
import { PAUSED_CODE, isStandby } from "./summary.js";

/** @import { Page, ParkedCause, ParkedEvent, ParkedKey } from "./types.js" */

/**
 * The cursor of each page after the first, up to the current one.
 * @typedef {string[]} Cursors
 */
/** @typedef {{keys: ParkedKey[], next: string | null}} KeyPage */
/** @typedef {{events: ParkedEvent[], next: string | null}} EventPage */

/** Each request opens a database connection, so the list is read less often than the rest of the page. */
const CHANGED_RELOAD_INTERVAL_MS = 3000;
const UNCHANGED_RELOAD_INTERVAL_MS = 15_000;
const PAGE_SIZE = 10;
const MAX_KEYS_IN_CARD = 2;

/** @type {Cursors} */
const keyCursors = [];
/** @type {{queue: string, cursors: Cursors} | null} */
let openKey = null;
/** @type {{key: string, cursors: Cursors} | null} While a key is searched for, its events replace the list. */
let search = null;
/** Numbers the loads, so that a slow one cannot overwrite a later one. */
let latestLoad = 0;
/** @type {number | null} When the list was last read, or null while it is being read. */
let loadedAt = 0;
/** The descriptions of the parked events at the last load. They also change when events move from memory to the table. */
let loadedFigures = "";
/** Whether the page reports parked events. If not, the keys are read only because no active instance is known. */
let areKeysExpected = false;
/** A standby does not know when the events are retried. */
let isOnStandby = false;
/** @type {KeyPage} The keys that are shown. */
let listed = { keys: [], next: null };

const searchField = /** @type {HTMLInputElement} */ (find("#key-filter"));

find("#key-search").onsubmit = (event) => {
  event.preventDefault();
  applySearch();
};
searchField.oninput = () => {
  if (!searchField.value) applySearch();
};

/** @param {Page} page */
export function displayParkedKeys(page) {
  areKeysExpected = page.parked.length > 0;
  isOnStandby = isStandby(page);
  if (page.absence) hide();
  else if (!page.token_fix && (areKeysExpected || page.active === null)) loadIfDue(JSON.stringify(page.parked, ["text"]));
  else clear();
}

/**
 * Returns the line of the problem card that names some stuck keys, or null if none is known.
 * @param {ParkedCause[]} causes Only the keys that wait for one of these are named.
 */
export function stuckKeysLine(causes) {
  const hasCause = (/** @type {ParkedKey} */ { first }) =>
    causes.some(({ sink, code, reason }) => sink === (first.sink ?? "") && (code === first.code || reason === first.reason));
  const keys = stuckKeys().filter(hasCause).map(({ key }) => key).filter((key) => key !== null);
  if (!keys.length) return null;
  const hasMore = keys.length > MAX_KEYS_IN_CARD || listed.next !== null || keyCursors.length > 0;
  const names = keys.slice(0, MAX_KEYS_IN_CARD).flatMap((key, index) => [index ? ", " : null, exactKey(key)]);
  const link = make("a", { href: "#parked" }, ...names, hasMore ? " and more" : null);
  return make("p", { id: "stuck", class: "note" }, keys.length > 1 || hasMore ? "Stuck keys: " : "Stuck key: ", link);
}

/** Returns the tables of the stuck keys on the list's current page. */
export function tablesWithStuckKeys() {
  return stuckKeys().map(({ first }) => filterFor(first).table);
}

function stuckKeys() {
  return listed.keys.filter(({ first }) => first.code !== PAUSED_CODE);
}

/** @param {string} figures */
function loadIfDue(figures) {
  const interval = figures === loadedFigures ? UNCHANGED_RELOAD_INTERVAL_MS : CHANGED_RELOAD_INTERVAL_MS;
  if (document.hidden || loadedAt === null || Date.now() < loadedAt + interval) return;

  loadedFigures = figures;
  load();
}

function applySearch() {
  search = searchField.value ? { key: searchField.value, cursors: [] } : null;
  openKey = null;
  load();
}

function clear() {
  search = null;
  searchField.value = "";
  keyCursors.length = 0;
  openKey = null;
  hide();
}

/** Hides the list until it is read again. The operator's page, open key and search are kept, because a single poll can fail. */
function hide() {
  latestLoad += 1;
  loadedAt = 0;
  display({ keys: [], next: null }, null);
}

async function load() {
  latestLoad += 1;
  const thisLoad = latestLoad;
  loadedAt = null;
  try {
    /** @type {KeyPage} */
    const keys = await ask(`parked/keys?${pageQuery(keyCursors)}`);
    const events = await readEvents();
    if (thisLoad !== latestLoad) return;

    // If the entries of a later page have been delivered, an earlier page may still have some.
    const hasLeftKeyPage = !keys.keys.length && keyCursors.pop();
    const hasLeftEventPage = events?.events.length === 0 && (search ?? openKey)?.cursors.pop();
    if (hasLeftKeyPage || hasLeftEventPage) load();
    else display(keys, events);
  } catch (error) {
    if (thisLoad === latestLoad && areKeysExpected) {
      find("#keys").hidden = false;
      patch(find("#parked-error"), prose(`Cannot read the keys: ${describeError(error)}`));
    }
  }
  if (thisLoad === latestLoad) loadedAt = Date.now();
}

/**
 * Reads the current page of events of the key that is searched for or open, if there is one.
 * @returns {Promise<EventPage> | null}
 */
function readEvents() {
  if (search) return ask(`parked/events?key=${encodeURIComponent(search.key)}&${pageQuery(search.cursors)}`);
  return openKey && ask(`parked/events?queue=${encodeURIComponent(openKey.queue)}&${pageQuery(openKey.cursors)}`);
}

/** @param {Cursors} cursors */
function pageQuery(cursors) {
  const after = cursors.at(-1);
  return after === undefined ? `limit=${PAGE_SIZE}` : `limit=${PAGE_SIZE}&after=${encodeURIComponent(after)}`;
}

/**
 * @param {KeyPage} keyPage
 * @param {EventPage | null} openEvents
 */
function display(keyPage, openEvents) {
  listed = keyPage;
  const { keys, next } = keyPage;
  find("#keys").hidden = !keys.length;
  patch(find("#parked-error"), []);
  if (search && openEvents) patch(find("#parked-keys"), [searchResult(openEvents, search.cursors)]);
  else patch(find("#parked-keys"), [...keys.map((key) => keyRow(key, openEvents)), pager("keys", keyCursors, next)]);
}

/**
 * @param {EventPage} eventPage
 * @param {Cursors} cursors
 */
function searchResult({ events, next }, cursors) {
  const summary = events.length ? "These parked events have this key." : "No parked event has exactly this key.";
  return make("div", { class: "key", "data-key": "found" },
    make("p", { class: "note", role: "status" }, summary), ...events.map(eventRow), pager("events", cursors, next));
}

/**
 * @param {ParkedKey} parkedKey
 * @param {EventPage | null} openEvents
 */
function keyRow({ key, queue, events, first }, openEvents) {
  const isOpen = openKey?.queue === queue;
  const toggle = () => {
    openKey = isOpen ? null : { queue, cursors: [] };
    load();
  };
  const summary = [counted(events, "event"), first.event_type, destinationLabel(first.destination), `since ${dateAndTime(first.committed_at)}`];
  const keyLabel = key === null ? "No key" : make("span", {}, "Key ", exactKey(key));
  const row = make("div", { class: "key", "data-key": `key ${queue}` },
    button("open", first.has_table_wide_key ? `Whole table ${first.schema}.${first.table}` : keyLabel, toggle, { "aria-expanded": String(isOpen) }), " ",
    make("span", { class: "note" }, summary.filter(Boolean).join(" · ")));
  if (isOpen && openKey && openEvents) {
    row.append(...openEvents.events.map(eventRow), pager("events", openKey.cursors, openEvents.next));
  }
  return row;
}

/** @param {ParkedEvent} event */
function eventRow(event) {
  const row = make("article", { "data-key": `event ${event.id}` }, make("p", {}, make("b", {}, event.event_type), " ", make("code", {}, event.id)));
  if (event.reason === null || event.code === PAUSED_CODE) {
    row.append(make("p", { class: "note" }, event.code === PAUSED_CODE ? "Waits because of a pause" : "Waits for its turn"));
    return row;
  }

  const withoutRetry = isOnStandby ? "known only to the active instance" : "not scheduled";
  const lastAttempt = event.last_tried_at ? `, most recently ${dateAndTime(event.last_tried_at)}` : "";
  const facts = factList({
    State: event.fate,
    Error: make("span", {}, ...prose(event.reason)),
    Attempts: `${event.attempts}${lastAttempt}`,
    "Next retry": event.next_retry_at ? dateAndTime(event.next_retry_at) : withoutRetry,
    Size: bytes(event.bytes),
  });
  const retryButton = button("event-retry", "Retry now", () => retry(event));
  const skipButton = button("event-skip", "Skip…", () => skip(event));
  row.append(facts, make("div", { class: "tools" }, retryButton, skipButton));
  return row;
}

/**
 * Returns the buttons that turn a list's pages by changing `cursors`.
 * @param {string} noun
 * @param {Cursors} cursors
 * @param {string | null} next The cursor of the next page, if there is one.
 */
function pager(noun, cursors, next) {
  const goBack = () => {
    cursors.pop();
    load();
  };
  const goForward = () => {
    if (next !== null && cursors.at(-1) !== next) cursors.push(next);
    load();
  };
  return make("div", { class: "tools", "data-key": "pager" },
    cursors.length ? button("previous", `Previous ${noun}`, goBack) : null,
    next === null ? null : button("next", `Next ${noun}`, goForward));
}

/**
 * Selects exactly this event. An ID is unique only within its table.
 * @param {ParkedEvent} event
 * @returns {{ids: [string], table: string}}
 */
function filterFor({ id, schema, table }) {
  return { ids: [id], table: schema ? `${schema}.${table}` : table };
}

/** @param {ParkedEvent} event */
async function retry(event) {
  try {
    /** @type {{events: number}} */
    const { events } = await ask("parked", { retry: filterFor(event) });
    announceRetry(events);
  } catch (error) {
    announceError(describeError(error));
  }
  // A retry is refused if the list is outdated, as after another operator's skip.
  load();
}

/** @param {ParkedEvent} event */
function skip(event) {
  const filter = filterFor(event);
  const key = event.key === null ? null : exactKey(event.key);
  askToSkip(filter, { Type: event.event_type, Key: key, Table: filter.table, Destination: event.destination }, load);
}
