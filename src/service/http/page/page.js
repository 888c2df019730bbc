// Asks the relay once a second, while the page can be seen, and shows what it says.

import { chart } from "./chart.js";
import { ask } from "./console/api.js";
import { currentError, describeParked, entriesWithoutRow, topEntries } from "./console/causes.js";
import { displayConsole } from "./console/main.js";
import { counted } from "./console/render.js";
import { PAUSED_CODE, sinkState, verdict, waitingCount } from "./console/summary.js";
import { bytes, clock, duration, find, fix, make, prose, rate, show, toned, write } from "./dom.js";
import { displayAlerts, displayProblems, displayShards, entryRow } from "./problems.js";

const EVERY = 1000;
const HOUR_EVERY = 10_000;
const MOST_ROWS = 200;
const OUTCOMES = { acknowledged: "acknowledged", refused: "rejected", waits: "waiting", dropped: "dropped by a route" };

const charts = [
  chart("WAL", [["retained", (it) => it.kept], ["unconfirmed", (it) => it.unconfirmed], ["unread", (it) => it.unread]], bytes),
  chart("Delivered", [["events", (it) => it.delivered / it.seconds]], rate),
  chart("Commit to acknowledgement", [["p50", (it) => it.p50], ["p99", (it) => it.p99]], duration),
];
find("#charts").append(...charts.map((it) => it.figure));

let last = 0;
let hourAt = 0;
let events = [];
let happened = [];
let paused = null;
let timer = null;
let tokenPrompt = null;

// Asking

async function look() {
  clearTimeout(timer);
  if (document.hidden) return;
  const wantsHour = Date.now() - hourAt > HOUR_EVERY;
  try {
    const after = last;
    const said = await ask(`page.json?after=${after}${wantsHour ? "&hour" : ""}`);
    // Whoever clicks looks at once: what two looks bring is shown once.
    if (after === last) {
      if (wantsHour) hourAt = Date.now();
      display(said);
    }
  } catch (error) {
    if (error.needsToken) await askForToken();
    else displayAbsence(error);
  }
  clearTimeout(timer);
  timer = setTimeout(look, EVERY);
}

// Asks in the page's own words, and does what is asked for once somebody agrees. An answer may be needed for that.
function question({ title, text = "", facts = [], answer = null, secret = false, button }, act) {
  const dialog = find("#question");
  const [form, input, error] = [find("form", dialog), find("input", dialog), find(".error", dialog)];
  find("h2", dialog).textContent = title;
  find("p", dialog).replaceChildren(...prose(text));
  find("dl", dialog).replaceChildren(...facts.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)]));
  find("label", dialog).hidden = answer === null;
  find("label span", dialog).textContent = answer;
  Object.assign(input, { value: "", type: secret ? "password" : "text", required: answer !== null });
  input.disabled = answer === null;
  error.textContent = "";
  find("[type=submit]", dialog).textContent = button;
  return new Promise((resolve) => {
    form.onsubmit = async (event) => {
      event.preventDefault();
      try {
        await act(input.value.trim());
        dialog.close();
      } catch (failure) {
        error.replaceChildren(...prose([failure.message, failure.fix].filter(Boolean).join(" – ")));
      }
    };
    find("[value=cancel]", dialog).onclick = () => dialog.close();
    dialog.addEventListener("close", resolve, { once: true });
    dialog.showModal();
  });
}

// All refused requests share one prompt, because opening it again would erase what the operator has typed.
const askForToken = () =>
  (tokenPrompt ??= question(
    { title: "Token required", text: "Enter the value of `http.token` from the relay's configuration.", answer: "Token", secret: true, button: "Sign in" },
    async (token) => {
      sessionStorage.setItem("token", token);
      await ask("page.json");
    },
  ).then(() => {
    tokenPrompt = null;
  }));

// Showing

function display(said) {
  last = said.last;
  document.body.classList.remove("away");
  document.title = `${said.headline.state} – ${said.name}${said.shard === null ? "" : `, shard ${said.shard}`}`;
  find("#name").textContent = said.name;
  find("#version").textContent = `pgoutbox ${said.version}`;
  for (const part of [find("#room"), charts[0].figure, find("#trace")]) part.hidden = Boolean(said.group);
  displayHeadline(said.headline, said.now, verdict(said));
  displayProblems(said);
  displayAlerts(said);
  displayShards(said);
  displayGaps(said);
  displayPosition(said);
  displaySinks(said);
  displayEvents(said.events);
  displayParked(said);
  displayConsole(said);
  displayCheck(said.check);
  displayActivity(said.happened, topEntries(said).length > 0);
  if (said.hour) charts.forEach((it) => it.show(said.hour));
}

// While the top of the page states errors, the log shows its own only on request.
function displayActivity(news, hasProblems) {
  happened = [...news.reverse(), ...happened].slice(0, MOST_ROWS);
  const text = (it) => (hasProblems && it.brief
    ? make("details", {}, make("summary", {}, ...prose(it.brief)), ...prose(it.text))
    : make("span", {}, ...prose(it.text)));
  show(find("#happened ol"), [happened, hasProblems], () =>
    happened.map((it) => toned(it.tone, make("time", { datetime: it.at }, clock(it.at)), text(it))));
}

function displayHeadline({ state, tone, text, fix: toType, since }, now, flow) {
  find("#now").dataset.tone = tone;
  find("#state b").textContent = flow;
  find("#since").textContent = `relay state: ${state} since ${clock(since)}, for ${duration((Date.parse(now) - Date.parse(since)) / 1000)}`;
  write(find("#sentence"), text);
  find("#sentence").classList.toggle("long", text.length > 90);
  displayFix(toType);
}

const displayFix = (text) => show(find("#fix"), text, () => (text ? [make("b", {}, "Fix: "), ...fix(text)] : []));

function displayAbsence({ message, fix: toType }) {
  document.body.classList.add("away");
  displayProblems({ attention: [] });
  document.title = "no response – pgoutbox";
  find("#now").dataset.tone = "bad";
  find("#state b").textContent = "no response";
  find("#since").textContent = "";
  write(find("#sentence"), toType ? message : "The relay is not running or is unreachable");
  displayFix(toType);
}

function displayGaps({ attention, gaps_beyond_attention: more }) {
  const gaps = attention.filter((it) => it.section === "gaps");
  find("#gaps").hidden = !gaps.length;
  show(find("#gaps ul"), [gaps, more], () => [
    ...gaps.map(entryRow),
    ...(more ? [make("li", { class: "note" }, make("span", {}, ...prose(more)))] : []),
  ]);
}

function displayPosition({ lines, room, unsettled_events: unsettled }) {
  const labelled = [];
  for (const line of lines) labelled.push({ ...line, label: line.label || labelled.at(-1)?.label });
  const put = (selector, label, text) => {
    const found = labelled.find((line) => line.label === label);
    find(selector).dataset.tone = found?.tone ?? "plain";
    write(find(selector), text ?? found?.text ?? "–");
  };
  const polls = labelled.some((line) => line.label === "tables");
  find("#room dt").textContent = polls ? "Backlog in the tables" : "Time until the WAL limit";
  put("#time-left", polls ? "tables" : "time left");
  put("#held", "held by");
  put("#unsettled", "unsettled", unsettled ? null : "none");
  put("#lag", "lag");
  const bar = find("#room .bar");
  bar.hidden = !room;
  if (room) {
    const share = Math.min((room.kept / room.limit) * 100, 100);
    bar.firstChild.style.width = `${share}%`;
    bar.dataset.tone = share > 80 ? "bad" : share > 50 ? "warning" : "good";
    bar.setAttribute("aria-valuenow", share.toFixed(0));
  }
  find("#limit").textContent = room ? `${bytes(room.kept)} of ${bytes(room.limit)} (${room.by})` : "";
  show(find("#more dl"), lines, () =>
    lines.flatMap(({ label, text, tone }) => [make("dt", {}, label ?? ""), make("dd", { "data-tone": tone }, ...prose(text))]));
}

// As `Destination::label`.
const destinationLabel = (name) => name.replace(/, routing key $/, "");

function displaySinks(said) {
  const { sinks, traffic, now } = said;
  const age = (time) => (time ? duration((Date.parse(now) - Date.parse(time)) / 1000) : "–");
  const row = (kind, name, tone, it, error) => {
    const cells = [["Rate", it ? rate(it.rate) : "–"], ["Waiting", it ? waitingCount(it.waiting, said) : "–"], ["Oldest", age(it?.oldest)],
      ["p99", it?.p99 == null ? "–" : duration(it.p99)], ["Current error", error]];
    return make("tr", { role: "row", class: kind },
      make("th", { role: "rowheader", scope: "row", "data-tone": tone }, ...name),
      ...cells.map(([label, text]) => make("td", { role: "cell", "data-label": label }, ...prose(`${text}`))));
  };
  show(find("#sinks tbody"), [sinks, traffic, said.paused, said.parked, said.attention, said.window_at_limit, traffic.map((it) => currentError(it, false, it.sink, said))], () =>
    sinks.flatMap((sink) => {
      const own = traffic.filter((it) => it.sink === sink.name);
      const whole = sink.blocked.find((it) => it.destination === null);
      const isOpen = (destination) => sink.open_breakers?.some((it) => it.destination === destination);
      const label = (destination) => destinationLabel(destination) + (isOpen(destination) ? " (circuit breaker open)" : "");
      const errorOf = (it, blocked) => currentError(it, Boolean(blocked), sink.name, said);
      const state = sinkState(sink, said);
      const name = [make("span", { class: "mark", "aria-hidden": "true" }), make("b", {}, sink.name), ` ${state.text}`];
      const rows = own.filter((it) => it.destination !== null).map((it) => {
        const blocked = sink.blocked.find((other) => other.destination === it.destination);
        const mark = make("span", { class: "mark", "aria-hidden": "true" });
        return row("destination", [mark, label(it.destination)], blocked ? "warning" : "plain", it, errorOf(it, blocked));
      });
      const listed = new Set(own.map((it) => it.destination));
      const others = sink.blocked.filter((it) => it.destination !== null && !listed.has(it.destination)).slice(0, 20);
      const silent = others.map((it) => row("destination", [make("span", { class: "mark" }), label(it.destination)], "warning", null, errorOf(null, it)));
      const sum = own.find((it) => it.destination === null);
      return [row("sink", name, state.tone, sum, errorOf(sum, whole)), ...rows, ...silent];
    }));
}

function displayEvents(news) {
  events = [...news.reverse(), ...events].slice(0, MOST_ROWS);
  const words = find("#filter").value.toLowerCase();
  const outcome = find("#outcome").value;
  const fits = (it) => (!outcome || it.outcome === outcome)
    && [it.id, it.key, it.event_type, it.destination].some((text) => text.toLowerCase().includes(words));
  const shown = (paused ?? events).filter(fits);
  const tones = { acknowledged: "good", refused: "bad", waits: "warning", dropped: "plain" };
  const empty = find("#traced li") ? null : words || outcome ? "No matching events" : "No events yet";
  const nothing = empty ? [make("li", { class: "note" }, empty)] : [];
  show(find("#events ol"), [shown, empty], () => (!shown.length ? nothing : shown.map((it) =>
    toned(tones[it.outcome],
      make("time", { datetime: it.at }, clock(it.at)),
      make("span", { class: "outcome", title: it.why }, OUTCOMES[it.outcome]),
      make("b", {}, it.event_type), make("span", {}, it.key),
      make("span", { class: "to" }, destinationLabel(it.destination)), make("code", {}, it.id),
      it.payload === null ? null : make("code", { class: "payload" }, it.payload)))));
}

// Looks the text up as an ID, and then as a key.
async function trace(text) {
  const query = async (name) => (await ask(`trace?${name}=${encodeURIComponent(text)}`)).events;
  const byId = await query("id");
  const byKey = byId.every((it) => it.table === null && it.state === "unknown") ? await query("key") : [];
  return byKey.length ? byKey : byId;
}

function displayTrace(traced) {
  const tones = { delivered: "good", parked: "warning", dead_lettered: "warning", unaccounted: "bad" };
  const time = (label, at) => (at ? `${label} ${new Date(at).toLocaleString("en-GB")}` : null);
  find("#traced").replaceChildren(...traced.map((it) => toned(tones[it.state] ?? "plain", make("div", {},
    make("p", {}, make("code", {}, it.id), " ", ...prose(it.summary)),
    make("p", { class: "note" }, [it.table, time("created", it.created_at), time("since", it.at)].filter(Boolean).join(", ")),
    it.next_step ? make("div", { class: "fix" }, ...fix(it.next_step)) : null))));
  displayEvents([]);
}

const columnValue = ({ value, omitted_bytes: omitted }) => (omitted ? `${bytes(omitted)}, too large to be kept` : value);

// Names and values that describe the first event of a cause.
async function parkedFacts({ event, text }) {
  const { events: found, message } = await ask(`parked/event?id=${encodeURIComponent(event)}`).catch((error) => error);
  if (!found?.length) return [["Cause", text], ["Event", message ?? "not stored yet"]];
  return found.flatMap((it) => [
    ["Type", it.event_type], ["Ordering key", it.key], ["Table", [it.schema, it.table].filter(Boolean).join(".")],
    ["Destination", destinationLabel(it.destination)], ["Committed", new Date(it.committed_at).toLocaleString("en-GB")],
    ["Size", bytes(it.bytes)], ["Cause", it.reason], ...it.columns.map((column) => [column.name, columnValue(column)]),
  ]).filter(([, value]) => value);
}

function describeNothingParked({ active, dead_events: dead }) {
  if (active === null) return "The parked events are unknown, because no active instance reports to this one";
  return dead ? `No events wait to be delivered. The table has ${counted(dead, "dead event")}.` : "Nothing is parked";
}

function displayParked(said) {
  const { parked, more_parked: more } = said;
  const retry = (it) => question(
    { title: `Retry ${it.events === 1 ? "this event" : `${it.events} events`} now?`, text: it.text, button: "Retry" },
    () => ask("parked", { retry: { cause: it.code, ...(it.destination && { to: it.destination }) } }));
  const skip = async (it) => question(
    { title: "Skip this event?", facts: await parkedFacts(it), text: `\`${it.event}\` will not be sent. Later events with the same ordering key will be delivered without it.`, answer: "Reason", button: "Skip event" },
    (reason) => ask("parked", { skip: { filter: { ids: [it.event] }, reason, by: "" } }));
  const button = (it, what, text, act) =>
    make("button", { type: "button", "data-key": `${what} ${it.event}`, onclick: () => act(it).then(look) }, text);
  // While events are parked, the causes directly follow the path of the events.
  const above = find(parked.length ? "#flow" : "#events");
  const focused = document.activeElement;
  if (above.nextElementSibling !== find("#parked")) above.after(find("#parked"));
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  const causeRow = (it) => {
    const { sentence, fix: toType } = describeParked(it, said);
    return toned("warning", make("div", {}, make("p", {}, ...sentence), make("div", { class: "fix" }, ...fix(toType)),
      it.code === PAUSED_CODE ? null : make("div", { class: "tools" }, button(it, "retry", "Retry", retry), button(it, "skip", "Skip first event…", skip))));
  };
  const [entries, nothing] = [entriesWithoutRow(said), describeNothingParked(said)];
  show(find("#parked ul"), [parked, more, entries, nothing, topEntries(said).length], () => [
    ...(parked.length ? parked.map(causeRow) : [make("li", { class: "note" }, nothing)]),
    ...entries.map(entryRow),
    ...(more ? [make("li", { class: "note" }, `and ${more} more causes`)] : []),
  ]);
}

function displayCheck({ is_running: runs, at, findings }) {
  const button = find("#check button");
  button.disabled = runs;
  button.textContent = runs ? "Running…" : at ? "Run again" : "Run";
  find("#check .note").textContent = at ? `last run at ${clock(at)}` : "Runs pgoutbox check, which is read-only";
  const tones = { ok: "good", warning: "warning", error: "bad" };
  show(find("#check ul"), findings, () => findings.map((it) =>
    toned(tones[it.severity], make("div", {}, make("b", {}, ...prose(it.subject)), " ", ...prose(it.message),
      it.fix ? make("div", { class: "fix" }, ...fix(it.fix)) : null))));
}

// Listening

find("#check button").addEventListener("click", async () => {
  try {
    await ask("check", {});
    await look();
  } catch (error) {
    if (error.needsToken) return askForToken();
    find("#check .note").textContent = error.message;
  }
});
find("#pause").addEventListener("click", (event) => {
  paused = paused ? null : events;
  event.target.setAttribute("aria-pressed", Boolean(paused));
  event.target.textContent = paused ? "Unfreeze" : "Freeze";
  displayEvents([]);
});
find("#filter").addEventListener("input", () => displayTrace([]));
find("#events form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const text = find("#filter").value.trim();
  if (!text || find("#trace").hidden) return;
  const traced = await trace(text).catch((error) => [{ id: text, summary: error.message, next_step: error.fix }]);
  if (text === find("#filter").value.trim()) displayTrace(traced);
});
find("#outcome").addEventListener("change", () => displayEvents([]));
document.addEventListener("visibilitychange", look);
look();
