// Stands in for the relay's answer when there is none, so that no tab goes on showing old figures as current.

/** @import { Attention, Page } from "./types.js" */

/**
 * Returns a page on which every figure is unknown, and whose only problem is the failed request. It keeps what is still true of
 * the `last` page: the names, the configuration and the history.
 * @param {unknown} error
 * @param {Page | null} last
 * @returns {Page}
 */
export function pageWithoutAnswer(error, last) {
  const now = new Date().toISOString();
  const since = last?.absence ? last.headline.since : now;
  const { verdict, ...explanation } = explain(error);
  /** @type {Attention} */
  const problem = {
    section: "problems", origin: { kind: "other" }, severity: "critical", kind: null, subject: null, runbook: null, consequences: [],
    since, ...explanation,
  };
  return {
    absence: verdict,
    name: last?.name ?? "", version: "", group: last?.group, shard: last?.shard ?? null, last: last?.last ?? 0, hour: last?.hour ?? [],
    topology: last?.topology ?? { database: null, tables: [], routes: [], sinks: [] },
    source: {
      reading: last?.source.reading ?? "wal", lag_seconds: null, is_lag_lower_bound: false, unprocessed_rows: null,
      retained_wal_bytes: null, seconds_to_exhaustion: null, seconds_to_full_disk: null, seconds_to_full_parking: null,
      tables_with_gaps: [],
    },
    now, headline: { state: "unknown", tone: "bad", text: problem.cause, since }, attention: [problem], gaps_beyond_attention: null,
    token_fix: null,
    active: null, backfill: null, shards: null, room: null, check: { is_running: false, at: null, findings: [] },
    undelivered_events: null, dead_events: 0, incomplete_events: 0, more_parked: 0, window_at_limit: false,
    alerts: [], instances: [], lines: [], sinks: [], paused: [], traffic: [], parked: [], events: [], happened: [],
  };
}

/** @param {unknown} error */
function explain(error) {
  const message = error instanceof Error ? error.message : String(error);
  return {
    verdict: "The relay does not answer",
    cause: "the relay is not running, or this browser cannot reach it",
    detail: message,
    effect: "whether events are flowing is unknown; if no instance runs, they wait in the database",
    fix: "check that the relay is running: run `pgoutbox status` on its host, and read its log; this page reconnects by itself",
  };
}
