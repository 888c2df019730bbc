// Says whether events are flowing, through the relay as a whole and to each sink.

import { number, sum } from "./format.js";

/** @import { Page, ParkedCause, Tone } from "./types.js" */

/** The error code of the events that wait for a paused sink. */
export const PAUSED_CODE = "paused";

/** @type {Record<string, string>} */
const SINK_KINDS = {
  kafka: "Kafka", rabbitmq: "RabbitMQ", http: "HTTP", nats: "NATS", "aws_sqs": "SQS", "aws.sns": "SNS", stdout: "stdout",
};

/** @param {string} kind */
export const sinkKindLabel = (kind) => SINK_KINDS[kind] ?? kind;

/**
 * Says in a few words whether events are flowing. The relay's state cannot, because it is `streaming` while any sink works.
 * `since` is when that fact began, and is missing if that is unknown.
 * @param {Page} page
 * @returns {{text: string, since?: string | null}}
 */
export function verdict(page) {
  const { state, tone, since: stateSince } = page.headline;
  if (page.absence) return { text: page.absence, since: stateSince };

  const needsAttention = tone === "bad" || tone === "warning";
  const problems = page.attention.filter((entry) => entry.section === "problems");
  const problemOf = (/** @type {string} */ kind) => problems.find((entry) => entry.kind === kind);
  const isAllPaused = page.paused.length > 0 && page.paused.length === page.topology.sinks.length;
  const pausedText = isAllPaused ? "paused" : "partly paused";

  if (state === "standby") {
    if (needsAttention) return { text: "Standing by, and the relay needs attention" };
    return { text: page.paused.length ? `Standing by, and delivery is ${pausedText}` : "Standing by" };
  }
  if (otherActiveInstance(page)) return { text: "Another instance is active" };
  if (state === "halted") return { text: "Delivery is halted", since: stateSince };
  if (state !== "streaming") return { text: "Delivery is interrupted", since: stateSince };

  const pauseTimes = page.paused.map((pause) => pause.since).sort();
  const stall = problemOf("stalled");
  const heldTable = problems.find((entry) => entry.kind === "missing_column" && entry.severity === "critical");
  const stoppedShards = page.shards?.inactive.length;
  if (isAllPaused) return { text: "Delivery is paused", since: pauseTimes.at(-1) };
  if (stall && stall.severity !== "info") return { text: "No events are arriving", since: stall.since };
  if (page.sinks.some((sink) => sinkState(sink.name, page).tone === "bad")) {
    return { text: "Some events are not flowing", since: problemOf("sink_down")?.since };
  }
  if (stoppedShards) {
    const text = `${stoppedShards} of ${page.shards?.of} shards ${stoppedShards === 1 ? "is" : "are"} stopped`;
    return { text, since: problemOf("shard_stopped")?.since };
  }
  if (heldTable) return { text: "A table is held until an operator acts", since: heldTable.since };
  if (page.parked.some(isFailing)) return { text: "Some events are stuck", since: problemOf("parked")?.since };
  if (needsAttention) return { text: "Running, but needs attention", since: problems[0]?.since };
  if (page.paused.length) return { text: "Delivery is partly paused", since: pauseTimes[0] };
  if (problems[0]?.kind === "backfill") return { text: "A backfill is running", since: problems[0].since };
  if (deliveryRate(page)) return { text: "Events are flowing" };
  return { text: page.undelivered_events ? "Sending events" : "Ready for events" };
}

/**
 * Returns the names of the paused sinks that could not deliver if they were resumed.
 * @param {Page} page
 */
export function pausedSinksThatAreDown(page) {
  const down = page.sinks.filter((sink) => !sink.connected || sink.blocked.some((it) => it.destination === null));
  return down.map((sink) => sink.name).filter((name) => page.paused.some((pause) => pause.sink === name));
}

/**
 * Returns the active instance, unless that is the one that answers.
 * @param {Page} page
 */
export function otherActiveInstance(page) {
  return page.instances.find((instance) => instance.is_active && !instance.is_this);
}

/**
 * Whether delivery is another instance's job, so that this one's counters say nothing about it.
 * @param {Page} page
 */
export function isStandby(page) {
  return page.headline.state === "standby" || Boolean(otherActiveInstance(page));
}

/**
 * Returns the events per second of all sinks, or null if that is unknown.
 * @param {Page} page
 */
export function deliveryRate(page) {
  if (page.absence || isStandby(page)) return null;
  if (page.traffic.length) return sum(sinkTotals(page).map((total) => total.rate));
  const latest = page.hour.at(-1);
  return latest && !latest.was_standby ? latest.delivered / latest.seconds : null;
}

/** @param {Page} page */
export function sinkTotals(page) {
  return page.traffic.filter((row) => row.destination === null);
}

/**
 * @param {string} name
 * @param {Page} page
 * @returns {{tone: Tone, text: string, isPaused?: boolean}}
 */
export function sinkState(name, page) {
  const sink = page.sinks.find((it) => it.name === name);
  const pause = page.paused.find((it) => it.sink === name);
  if (pause) return { tone: "plain", text: pause.is_drained ? "paused" : "pausing", isPaused: true };
  if (!sink) return { tone: "plain", text: page.absence ? "unknown" : "starting" };
  if (!sink.connected) return { tone: "bad", text: "not connected" };
  if (sink.blocked.some((it) => it.destination === null)) return { tone: "bad", text: "blocked" };
  if (sink.open_breakers?.some((it) => it.destination === null)) return { tone: "warning", text: "circuit breaker open" };
  if (sink.throttled) return { tone: "warning", text: "throttled" };
  return stuckDestinations(name, page).length ? { tone: "warning", text: "events are stuck" } : { tone: "good", text: "connected" };
}

/**
 * Returns the destinations that reject the events of a sink.
 * @param {string} sink
 * @param {Page} page
 */
export function stuckDestinations(sink, page) {
  return page.parked.filter((cause) => cause.sink === sink && isFailing(cause)).flatMap((cause) => cause.destinations);
}

/**
 * Whether the events wait because of an error that persists, and not for a pause or for their turn after a recovery.
 * @param {ParkedCause} cause
 */
export function isFailing(cause) {
  return cause.code !== PAUSED_CODE && !cause.catching_up;
}

/**
 * Formats a number of waiting events. While the window has no room, more can wait in the source.
 * @param {number} count
 * @param {Page} page
 */
export function waitingCount(count, page) {
  return `${number(count)}${count && page.window_at_limit ? "+" : ""}`;
}
