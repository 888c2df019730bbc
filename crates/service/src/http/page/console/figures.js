// Decides what the large figures say. A value that the relay does not know is never shown as zero, or as safe.

import { displayFigure } from "./figure.js";
import { bytes, counted, duration, rate, rounded, secondsBetween, shortTime } from "./format.js";
import { mark } from "./render.js";
import { deliveryRate, isFailing, isStandby, sinkTotals, waitingCount } from "./summary.js";

/** @import { Figure } from "./figure.js" */
/** @import { Page } from "./types.js" */

const MIB = 1024 * 1024;
/** A forecast that lies further ahead is not drawn. */
const MAX_DRAWN_FORECAST_SECONDS = 12 * 3600;

/** @param {Page} page */
export function displayFigures(page) {
  const third = { wal: timeLeft, polling: backlog, preview: null, cassandra: null }[page.source.reading];
  displayFigure("delivered", delivered(page), page);
  displayFigure("lag", lag(page), page);
  displayFigure("room", third && third(page), page);
  displayFigure("latency", latency(page), page);
}

/**
 * @param {Page} page
 * @returns {Figure}
 */
function delivered(page) {
  const perSecond = deliveryRate(page);
  const isElsewhere = isStandby(page);
  return {
    label: page.shard === null ? "Delivered" : `Delivered by shard ${page.shard}`,
    value: perSecond === null ? null : `${rounded(perSecond)} events/s`,
    metrics: ["seconds_since_delivery", "sinks_disconnected", "halted", "relay_active"],
    second: isElsewhere ? [["Not measured here"], "see the active instance"] : describeDeliveries(page, perSecond),
    chart: {
      caption: "Events per second",
      series: (point) => (point.was_standby ? null : point.delivered / point.seconds),
      format: rate, minTop: 1, onset: onset(page),
    },
  };
}

/**
 * @param {Page} page
 * @param {number | null} perSecond
 * @returns {Figure["second"]}
 */
function describeDeliveries(page, perSecond) {
  if (perSecond === null || !page.hour.length) return null;
  if (perSecond > 0) {
    const p99 = recentP99(page);
    return p99 === null ? null : [[`${duration(p99)} p99`], "commit to broker"];
  }
  // Another instance may have delivered while this one stood by.
  const last = page.hour.filter((point) => point.delivered > 0 || point.was_standby).at(-1) ?? page.hour[0];
  return [[`None since ${shortTime(last.at)}`], "on any sink"];
}

/**
 * @param {Page} page
 * @returns {Figure}
 */
function lag(page) {
  const { reading, lag_seconds: measured, unprocessed_rows: unprocessed, is_lag_lower_bound: isLowerBound } = page.source;
  // Without an unprocessed row, a polling relay has none whose age it could report.
  const seconds = measured ?? (unprocessed === 0 ? 0 : null);
  const value = seconds === null ? null : duration(seconds < 1 ? Number(seconds.toFixed(1)) : seconds);
  const chart = reading === "wal"
    ? { caption: "Unconfirmed WAL", format: bytes, minTop: MIB, isBytes: true }
    : { caption: reading === "cassandra" ? "Lag, not counting the configured delay" : "Age of the oldest unprocessed row", format: duration, minTop: 5 };
  return {
    label: page.shard === null ? "Lag behind the database" : `Lag of shard ${page.shard} behind the database`,
    value: value && isLowerBound && Number(seconds) >= 1 ? value.replace(/(?= \D+$)/, "+") : value,
    metrics: ["lag_seconds", "slot_lag_seconds", "slot_confirmed_lag_bytes", "oldest_unacknowledged_seconds", "window_events", "window_full"],
    second: describeWaiting(page),
    chart: {
      ...chart,
      series: (point) => (reading === "wal" ? point.unconfirmed : point.lag_seconds ?? (point.unprocessed === 0 ? 0 : null)),
      onset: onset(page),
    },
  };
}

/**
 * The lag excludes parked events, so it is shown together with the number of all that wait.
 * @param {Page} page
 * @returns {Figure["second"]}
 */
function describeWaiting(page) {
  const count = page.undelivered_events;
  const isElsewhere = isStandby(page);
  const place = isElsewhere ? "on the active instance" : "in the relay";
  if (count === null) return isElsewhere ? [["Waiting events unknown"], "see the active instance"] : null;
  const incomplete = page.incomplete_events ? `${page.incomplete_events.toLocaleString("en")} incomplete` : null;
  if (!count && !incomplete) return [["No events waiting"], place];

  const parkedSince = page.parked.flatMap((cause) => cause.destinations.map((destination) => destination.since));
  const times = [...sinkTotals(page).map((total) => total.oldest), ...parkedSince].filter((time) => time !== null);
  const age = Math.max(...times.map((time) => secondsBetween(time, page.now)));
  const warning = page.parked.some(isFailing) ? mark("warning") : null;
  const waiting = count ? `${waitingCount(count, page)} event${count === 1 ? "" : "s"} waiting` : null;
  const events = [waiting, incomplete].filter(Boolean).join(", ");
  // A standby knows the age of only some of the events.
  return [[warning, events], times.length && !isElsewhere ? `the oldest for ${duration(age)}` : place];
}

/**
 * @param {Page} page
 * @returns {Figure}
 */
function timeLeft(page) {
  const { source, room } = page;
  const forecasts = [
    { seconds: source.seconds_to_exhaustion, label: "Time until the WAL limit", event: "slot may be lost" },
    { seconds: source.seconds_to_full_disk, label: "Time until the WAL volume is full", event: "volume full" },
    { seconds: source.seconds_to_full_parking, label: "Time until parking is full", event: null },
  ].flatMap(({ seconds, ...rest }) => (seconds === null ? [] : [{ seconds, ...rest }]));
  const earliest = forecasts.sort((a, b) => a.seconds - b.seconds).at(0);
  const withoutForecast = explainMissingForecast(page);
  const isForecast = earliest && withoutForecast.value !== "Slot lost";

  const retained = source.retained_wal_bytes;
  const share = room?.limit ? `${Math.round((room.kept / room.limit) * 100)}% of the limit` : "no known limit";
  const isDrawn = isForecast && room && earliest.event && earliest.seconds < MAX_DRAWN_FORECAST_SECONDS;
  return {
    label: earliest?.label ?? "Time until the WAL limit",
    ...(isForecast ? { value: duration(earliest.seconds) } : withoutForecast),
    metrics: ["slot_seconds_to_exhaustion", "slot_seconds_to_full_disk", "slot_wal_status", "slot_unlimited_wal_bytes", "slot_retained_wal_bytes", "slot_safe_wal_bytes"],
    second: retained === null ? null : [[`${bytes(retained)} retained`], share],
    chart: {
      caption: "Retained WAL", series: (point) => point.kept, format: bytes, minTop: MIB, isBytes: true,
      limit: room?.limit, limitLabel: "limit",
      forecast: isDrawn ? `${earliest.event} at ${shortTime(Date.parse(page.now) + earliest.seconds * 1000)}` : undefined,
    },
  };
}

/**
 * Follows the `time left` line of `pgoutbox status`, which says why there is no forecast.
 * @param {Page} page
 * @returns {Pick<Figure, "value" | "caveat">}
 */
function explainMissingForecast({ lines, source }) {
  const line = lines.find(({ label }) => label === "time left");
  if (!line) return { value: null };

  const { text, tone } = line;
  const reason = /[:;] (.*)/.exec(text)?.[1];
  if (text.startsWith("none")) return { value: "Slot lost" };
  if (source.retained_wal_bytes === null) return { value: null };
  if (text.startsWith("not at risk")) return { value: "Not at risk" };
  return { value: text.includes("not at risk") ? "Not at risk" : null, caveat: reason ? { text: reason, tone } : null };
}

/**
 * @param {Page} page
 * @returns {Figure}
 */
function backlog(page) {
  const rows = page.source.unprocessed_rows;
  return {
    label: "Backlog in the tables",
    value: rows === null ? null : counted(rows, "row"),
    metrics: ["unsent_events"],
    second: [["Polling"], "no WAL is retained"],
    caveat: page.source.tables_with_gaps.length ? { text: "the rows of table gaps are not counted", tone: "plain" } : null,
    chart: { caption: "Unprocessed rows", series: (point) => point.unprocessed, format: rounded, minTop: 10, onset: onset(page) },
  };
}

/**
 * @param {Page} page
 * @returns {Figure}
 */
function latency(page) {
  const perSecond = deliveryRate(page);
  const p99 = perSecond ? recentP99(page) : null;
  const median = p99 === null ? null : page.hour.filter((point) => point.p50 !== null).at(-1)?.p50;
  const withoutValue = perSecond === 0 ? "No deliveries" : null;
  return {
    label: "Commit to acknowledgement, p99",
    value: p99 === null ? withoutValue : duration(p99),
    metrics: [],
    second: median ? [[duration(median)], "median"] : null,
    chart: { caption: "p99 (solid) and median (dashed)", series: (point) => point.p99, dashedSeries: (point) => point.p50, format: duration, minTop: 0.01 },
  };
}

/**
 * Returns the latency of the slowest sink, or null if none has delivered lately.
 * @param {Page} page
 */
function recentP99(page) {
  const latencies = sinkTotals(page).map((total) => total.p99).filter((p99) => p99 !== null);
  return latencies.length ? Math.max(...latencies) : page.hour.at(-1)?.p99 ?? null;
}

/** @param {Page} page */
function onset(page) {
  return page.attention.find((entry) => entry.section === "problems")?.since;
}
