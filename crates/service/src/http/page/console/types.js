// Describes the parts of the relay's JSON that the web UI reads. Only the type checker loads this file. Times are RFC 3339.

/** @typedef {"plain" | "good" | "warning" | "bad"} Tone */
/** @typedef {"critical" | "warning" | "info"} Severity */
/** @typedef {"problems" | "gaps" | "parked" | "warnings"} Section */

/**
 * The response of `/page.json`, which `PageData` in page.rs documents.
 * @typedef {object} Page
 * @property {string} [absence] The verdict of a page that stands in for a missing answer. The relay never sends it.
 * @property {string} name
 * @property {string} version
 * @property {string} now
 * @property {number} last
 * @property {string} [group] Only a Cassandra relay has a group.
 * @property {{state: string, tone: Tone, text: string, since: string}} headline
 * @property {Attention[]} attention
 * @property {Instance[]} instances
 * @property {{name: string, state: string} | null} active It is null if no active instance is known.
 * @property {number | null} undelivered_events It is null if it is unknown.
 * @property {boolean} window_at_limit
 * @property {string | null} token_fix How to get the token, if the request lacked it.
 * @property {Topology} topology
 * @property {Sink[]} sinks
 * @property {Pause[]} paused
 * @property {Traffic[]} traffic It is empty until the relay has noticed the page, and while it is not reading.
 * @property {ParkedCause[]} parked
 * @property {number} more_parked
 * @property {number} dead_events
 * @property {number} incomplete_events They are not among the `undelivered_events`.
 * @property {string | null} gaps_beyond_attention
 * @property {Alert[]} alerts
 * @property {{rows_done: number, rows_total: number | null} | null} backfill
 * @property {number | null} shard
 * @property {{of: number, inactive: number[]} | null} shards
 * @property {SourceFigures} source
 * @property {{kept: number, limit: number, by: string} | null} room
 * @property {StatusLine[]} lines
 * @property {SampledEvent[]} events
 * @property {Activity[]} happened
 * @property {{is_running: boolean, at: string | null, findings: Finding[]}} check
 * @property {HourPoint[]} hour The relay sends it only on request, so it can come from an earlier response.
 */

/**
 * @typedef {object} SourceFigures
 * @property {"wal" | "polling" | "preview" | "cassandra"} reading
 * @property {number | null} lag_seconds
 * @property {boolean} is_lag_lower_bound
 * @property {number | null} unprocessed_rows
 * @property {number | null} retained_wal_bytes
 * @property {number | null} seconds_to_exhaustion
 * @property {number | null} seconds_to_full_disk
 * @property {number | null} seconds_to_full_parking
 * @property {string[]} tables_with_gaps
 */

/**
 * @typedef {object} HourPoint
 * @property {string} at
 * @property {number} seconds
 * @property {number} delivered
 * @property {boolean} was_standby
 * @property {number | null} kept
 * @property {number | null} unconfirmed
 * @property {number | null} unread
 * @property {number | null} lag_seconds
 * @property {number | null} unprocessed
 * @property {number | null} p50
 * @property {number | null} p99
 */

/** @typedef {{name: string, severity: Severity, metric: string, rule: string, since: string, runbook_url: string | null}} Alert */
/** @typedef {{label: string | null, text: string, tone: Tone}} StatusLine */
/** @typedef {{at: string, tone: Tone, text: string, brief?: string}} Activity */
/** @typedef {{severity: "ok" | "warning" | "error", subject: string, message: string, fix: string | null}} Finding */

/**
 * @typedef {object} SampledEvent
 * @property {string} at
 * @property {string} id
 * @property {string} key
 * @property {string} event_type
 * @property {string} destination
 * @property {"acknowledged" | "refused" | "waits" | "dropped"} outcome
 * @property {string} why
 * @property {string | null} payload
 */

/**
 * The answer of `/trace`.
 * @typedef {object} Trace
 * @property {TracedEvent[]} events
 * @property {string[]} omissions
 */

/**
 * @typedef {object} TracedEvent
 * @property {{at: string | null, summary: string}[]} other_outcomes
 * @property {string} id
 * @property {string} state
 * @property {string} summary
 * @property {string | null} table
 * @property {string | null} created_at
 * @property {string | null} at
 * @property {string | null} next_step
 */

/**
 * @typedef {object} Instance
 * @property {string} name
 * @property {string} version
 * @property {string} state
 * @property {boolean} is_this
 * @property {boolean} is_active
 * @property {boolean} is_worse
 * @property {boolean | null} has_same_config
 * @property {string} description
 */

/**
 * @typedef {object} Attention
 * @property {Section} section
 * @property {{kind: string, sink?: string}} origin
 * @property {Severity} severity
 * @property {string | null} kind
 * @property {string | null} subject
 * @property {string} [instance] The active instance, if the entry comes from its report.
 * @property {string} cause
 * @property {string | null} effect
 * @property {string | null} fix
 * @property {string | null} detail
 * @property {string | null} since
 * @property {string | null} runbook
 * @property {{section: Section, text: string}[]} consequences
 */

/**
 * @typedef {object} Topology
 * @property {string | null} database
 * @property {string[]} tables
 * @property {{conditions: string[], sink: string | null, destination: string | null}[]} routes A route without a sink drops its events.
 * @property {{name: string, kind: string}[]} sinks
 */

/**
 * @typedef {object} Sink
 * @property {string} name
 * @property {boolean} connected
 * @property {{destination: string | null, reason: string}[]} blocked An entry without a destination covers the whole sink.
 * @property {{destination: string | null}[]} [open_breakers]
 * @property {string} [throttled]
 */

/** @typedef {{sink: string, operator: string, since: string, reason: string | null, until: string | null, is_drained: boolean}} Pause */

/**
 * @typedef {object} Traffic
 * @property {string} sink
 * @property {string | null} destination It is null for the sink's total.
 * @property {number} rate
 * @property {number} waiting
 * @property {{at: string, text: string} | null} last_error
 * @property {string | null} oldest
 * @property {number | null} p99
 * @property {PathTraffic[]} paths
 * @property {Omit<PathTraffic, "table">[]} routes
 */

/** @typedef {{table: string, route: number, rate: number, queued: number}} PathTraffic */

/**
 * @typedef {object} ParkedCause
 * @property {string} text
 * @property {string} reason
 * @property {number} events
 * @property {number} incomplete How many of the `events` lack their ID or payload.
 * @property {number | null} attention
 * @property {boolean} waits_for_sink
 * @property {string} event
 * @property {string} fix
 * @property {string} sink
 * @property {string} code
 * @property {boolean} catching_up
 * @property {ParkedDestination[]} destinations
 */

/** @typedef {{name: string, brief: string, event: string, events: number, since: string}} ParkedDestination */

/**
 * An entry of `/parked/keys`.
 * @typedef {object} ParkedKey
 * @property {string | null} key
 * @property {string} queue Identifies the key in requests, because several tables can have the same key.
 * @property {number} events
 * @property {ParkedEvent} first
 */

/**
 * @typedef {object} ParkedEvent
 * @property {string | null} sink
 * @property {string} id
 * @property {string | null} key
 * @property {boolean} has_table_wide_key
 * @property {string} fate
 * @property {string | null} event_type
 * @property {string} schema
 * @property {string} table
 * @property {string} destination
 * @property {string} committed_at
 * @property {number} bytes
 * @property {string | null} code
 * @property {string | null} reason It is null for an event that only waits behind another.
 * @property {number} attempts
 * @property {string | null} last_tried_at
 * @property {string | null} next_retry_at
 */

/**
 * An entry of `/parked/event`.
 * @typedef {ParkedEvent & {columns: {name: string, value: string | null, omitted_bytes?: number}[]}} StoredEvent
 */

/**
 * The response of `GET /resend`.
 * @typedef {{request: ResendRequest | null, resend: ResendProgress | null}} ResendStatus
 */

/** @typedef {{number: number, state: string, error: {error: string, fix: string | null} | null, plan: ResendPlan | null}} ResendRequest */

/**
 * @typedef {object} ResendPlan
 * @property {number} events
 * @property {number} keys
 * @property {number} sendable
 * @property {number} parked
 * @property {number} skipped
 * @property {number} dead
 * @property {number} unrouted
 * @property {number} uncertain
 * @property {number} later_events
 * @property {string[]} notes
 * @property {{sink: string, destination: string, events: number}[]} destinations
 */

/**
 * @typedef {object} ResendProgress
 * @property {string} requested_at
 * @property {"running" | "canceling" | "canceled" | "done"} state
 * @property {number} events
 * @property {number} sent
 * @property {number} not_sent
 * @property {number} omitted_keys
 * @property {number} incomplete_keys
 * @property {string[]} reasons
 * @property {string | null} waiting_for
 * @property {string | null} ended_at
 */

export {};
