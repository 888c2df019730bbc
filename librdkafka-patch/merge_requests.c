/* Makes librdkafka send the batches of several partitions in one Produce request. README.md explains the design.
 *
 * librdkafka still builds, retries and reports one request per partition. Here, such a request is a *part*. Just before
 * parts are written to the socket, they are copied into one *merged* request. Its response is split again, so that each
 * part gets the response, or the error, that it would have got alone.
 *
 * This file is included in the middle of rdkafka_broker.c, and build.rs inserts the calls to it. Everything but
 * pgoutbox_merge_requests() runs on the thread of one broker, which owns that broker's queues, so nothing needs a lock.
 * librdkafka's rd_kafka_buf_read_*() and rd_kafka_buf_skip*() macros check their bounds, and jump to `err_parse` if they
 * fail. They log at the level in `log_decode_errors`. */

/* The versions of Produce whose layout this file knows. */
#define MERGE_MIN_VERSION 3
#define MERGE_MAX_VERSION 10

/* The most bytes that the parts of one request may add up to. Azure Event Hubs closes the connection above 1,046,528.
 * The two properties limit librdkafka's own requests, so a user may have lowered them for a broker that takes less. */
static size_t merge_max_bytes(rd_kafka_broker_t *rkb) {
    const rd_kafka_conf_t *properties = &rkb->rkb_rk->rk_conf;
    return (size_t)RD_MIN(1000000, RD_MIN(properties->batch_size, properties->max_msg_size));
}

/* ---- The switch ---- */

/* We cannot add a field to the client, because librdkafka's other files are not compiled again. So the switch is this
 * value in `rk_simple_cnt`, which counts a client's legacy consumers. A producer has none, and librdkafka never makes the
 * count negative. */
#define MERGE_ENABLED (-1)

/* Turns merging on for a producer that has not been given a message yet. Other clients run librdkafka's own code. */
void pgoutbox_merge_requests(rd_kafka_t *rk) {
    /* Idempotence implies acks=all, so every request gets a response. It also makes a partition wait for all responses
     * of its old leader before it sends to a new one, which merge_begin_pass() relies on. */
    if (rd_kafka_is_idempotent(rk) && !rd_kafka_is_transactional(rk))
        rd_atomic32_set(&rk->rk_simple_cnt, MERGE_ENABLED);
}

static rd_bool_t merge_is_enabled(rd_kafka_broker_t *rkb) {
    return rd_atomic32_get(&rkb->rkb_rk->rk_simple_cnt) == MERGE_ENABLED;
}

/* ---- Building parts ---- */

/* A *pass* is one visit of each of the broker's partitions. With merging, it builds at most one part for each. */
struct merge_pass {
    rd_bool_t is_enabled;
    /* The pass builds no further part once this is zero or less. */
    ssize_t free_bytes;
    /* The part that the pass built last, if any. */
    rd_kafka_buf_t *last_part;
    /* Where the next pass starts: behind the last partition served, so that a backlog in some cannot starve the others. */
    rd_kafka_toppar_t *next_start;
};

/* Parts are built only if they can be written at once. Otherwise the messages wait, and form larger batches.
 *
 * A broker recognizes a repeated batch only among the last five of its partition, so no more may be unanswered. This
 * condition ensures that: fewer than five requests are unanswered, each has at most one batch of a partition, and the
 * pass adds one. It replaces librdkafka's own check, which counts messages instead of batches, and so makes a busy
 * partition wait for a whole round trip while the thread spins. */
static struct merge_pass merge_begin_pass(rd_kafka_broker_t *rkb) {
    rd_bool_t can_write = rd_kafka_bufq_cnt(&rkb->rkb_outbufs) == 0 &&
                          rd_kafka_bufq_cnt(&rkb->rkb_waitresps) < RD_KAFKA_IDEMP_MAX_INFLIGHT;
    return (struct merge_pass){
        .is_enabled = merge_is_enabled(rkb),
        .free_bytes = can_write ? (ssize_t)merge_max_bytes(rkb) : 0,
        .next_start = rkb->rkb_active_toppar_next,
    };
}

static rd_bool_t merge_pass_is_full(const struct merge_pass *pass) {
    return pass->is_enabled && pass->free_bytes <= 0;
}

/* Accounts for the part that the visit of `partition` has appended to the output queue, if it has. */
static void merge_note_visit(struct merge_pass *pass, rd_kafka_broker_t *rkb, rd_kafka_toppar_t *partition) {
    if (!pass->is_enabled || merge_pass_is_full(pass))
        return;
    /* The queue was empty when the pass began, and a visit removes only its own partition's requests. So `last_part` is
     * still in the queue, and anything behind it is new. */
    rd_kafka_buf_t *part =
        pass->last_part ? TAILQ_NEXT(pass->last_part, rkbuf_link) : TAILQ_FIRST(&rkb->rkb_outbufs.rkbq_bufs);
    if (!part)
        return;
    pass->last_part = part;
    pass->free_bytes -= (ssize_t)rd_buf_len(&part->rkbuf_buf);
    pass->next_start = CIRCLEQ_LOOP_NEXT(&rkb->rkb_active_toppars, partition, rktp_activelink);
}

static void merge_end_pass(const struct merge_pass *pass, rd_kafka_broker_t *rkb) {
    if (pass->is_enabled)
        rd_kafka_broker_active_toppar_next(rkb, pass->next_start);
}

/* ---- Two faults of librdkafka that more batches in flight would make worse ---- */

/* After an error or a change of leader, a partition *drains*: it sends nothing until its batches in flight are answered.
 * Its next batch is overdue meanwhile, so the thread would spin. It must still poll, because the answers can arrive on the
 * old leader's thread, which does not wake this one. */
static void merge_sleep_while_draining(rd_kafka_broker_t *rkb, rd_ts_t now, rd_ts_t *next_wakeup) {
    const rd_ts_t poll_interval_us = 10 * 1000;
    if (merge_is_enabled(rkb))
        *next_wakeup = now + poll_interval_us;
}

/* Purging a half-written request closes the connection. librdkafka would then fail the `sent` requests with the same
 * _PURGE_QUEUE, which claims that their batches were not written. _PURGE_INFLIGHT admits that they may have been. */
static void merge_fail_sent(rd_kafka_broker_t *rkb, rd_kafka_bufq_t *sent, rd_kafka_resp_err_t err) {
    if (!merge_is_enabled(rkb) || err != RD_KAFKA_RESP_ERR__PURGE_QUEUE)
        return;
    /* With a time of 0, the scan fails every Produce request, whatever its deadline, and logs nothing. */
    const int are_sent = 1;
    rd_kafka_broker_bufq_timeout_scan(rkb, are_sent, sent, NULL, RD_KAFKAP_Produce, RD_KAFKA_RESP_ERR__PURGE_INFLIGHT, 0,
                                      NULL, 0);
}

/* ---- The parts of a merged request ---- */

struct merge_part {
    rd_kafka_buf_t *request;
    const rd_kafkap_str_t *topic;
    int32_t partition;
    rd_bool_t has_entry;
    /* This partition's entry in the response, if `has_entry` is set. */
    rd_slice_t entry;
};

/* A merged request owns this, and merge_finish() frees it. */
struct merge_parts {
    size_t count;
    /* Sorted by topic and partition. No partition occurs twice, because all parts in the queue come from one pass. */
    struct merge_part items[];
};

static int merge_compare_parts(const void *left, const void *right) {
    const struct merge_part *a = left, *b = right;
    int by_topic = rd_kafkap_str_cmp(a->topic, b->topic);
    return by_topic != 0 ? by_topic : RD_CMP(a->partition, b->partition);
}

/* Appends the unread bytes of `from`. The slice is passed by value, so the caller's read position stays. */
static void merge_append(rd_kafka_buf_t *to, rd_slice_t from) {
    rd_buf_write_slice(&to->rkbuf_buf, &from);
}

/* ---- Splitting the response ---- */

/* Reads one partition's entry, and gives it to its part. Returns false if it is malformed, unknown or repeated. */
static rd_bool_t merge_read_entry(struct merge_parts *parts, const rd_kafkap_str_t *topic, rd_kafka_buf_t *rkbuf) {
    const int log_decode_errors = LOG_ERR;
    const int16_t version = rkbuf->rkbuf_reqhdr.ApiVersion;
    rd_slice_t entry = rkbuf->rkbuf_reader;
    struct merge_part wanted = {.topic = topic};

    rd_kafka_buf_read_i32(rkbuf, &wanted.partition);
    rd_kafka_buf_skip(rkbuf, 2 + 8 + 8); /* The error code, the base offset and the append time. */
    if (version >= 5)
        rd_kafka_buf_skip(rkbuf, 8); /* The log's start offset. */
    if (version >= 8) {
        int32_t record_errors;
        rd_kafka_buf_read_arraycnt(rkbuf, &record_errors, -1);
        /* librdkafka would take a null array's length of -1 as a size, and abort. */
        if (record_errors < 0)
            rd_kafka_buf_parse_fail(rkbuf, "%s", "the record errors are null");
        while (record_errors-- > 0) {
            rd_kafka_buf_skip(rkbuf, 4);  /* The record's index. */
            rd_kafka_buf_skip_str(rkbuf); /* Its error message. */
            rd_kafka_buf_skip_tags(rkbuf);
        }
        rd_kafka_buf_skip_str(rkbuf); /* The batch's error message. */
    }
    rd_kafka_buf_skip_tags(rkbuf);
    entry.end = rd_slice_abs_offset(&rkbuf->rkbuf_reader);

    struct merge_part *part = bsearch(&wanted, parts->items, parts->count, sizeof(wanted), merge_compare_parts);
    if (!part || part->has_entry)
        rd_kafka_buf_parse_fail(rkbuf, "partition %" PRId32 " is unknown or repeated", wanted.partition);
    part->has_entry = rd_true;
    part->entry = entry;
    return rd_true;

err_parse:
    return rd_false;
}

/* Reads the whole response, and gives each entry to its part. Returns false if any of it is invalid. Otherwise, it sets
 * `trailer` to the fields behind the topics: the throttle time, and the addresses of new leaders. */
static rd_bool_t merge_read_response(struct merge_parts *parts, rd_kafka_buf_t *rkbuf, rd_slice_t *trailer) {
    const int log_decode_errors = LOG_ERR;
    int32_t topics;

    rd_kafka_buf_read_arraycnt(rkbuf, &topics, RD_KAFKAP_TOPICS_MAX);
    while (topics-- > 0) {
        rd_kafkap_str_t topic;
        int32_t entries;
        rd_kafka_buf_read_str(rkbuf, &topic);
        if (RD_KAFKAP_STR_IS_NULL(&topic))
            rd_kafka_buf_parse_fail(rkbuf, "%s", "a topic has no name");
        rd_kafka_buf_read_arraycnt(rkbuf, &entries, RD_KAFKAP_PARTITIONS_MAX);
        while (entries-- > 0) {
            if (!merge_read_entry(parts, &topic, rkbuf))
                return rd_false;
        }
        rd_kafka_buf_skip_tags(rkbuf);
    }

    *trailer = rkbuf->rkbuf_reader;
    rd_kafka_buf_skip(rkbuf, 4);
    rd_kafka_buf_skip_tags(rkbuf);
    trailer->end = rd_slice_abs_offset(&rkbuf->rkbuf_reader);
    return rd_true;

err_parse:
    return rd_false;
}

/* Builds the response that `part` would have got alone. */
static rd_kafka_buf_t *merge_response_for(const struct merge_part *part, rd_kafka_buf_t *whole, rd_slice_t trailer) {
    /* Two array lengths, the length of the topic's name and the topic's tags take no more than this. */
    const size_t max_framing_bytes = 16;
    size_t size =
        max_framing_bytes + (size_t)part->topic->len + rd_slice_remains(&part->entry) + rd_slice_remains(&trailer);
    rd_kafka_buf_t *response = rd_kafka_buf_new0(1, size, whole->rkbuf_flags & RD_KAFKA_OP_F_FLEXVER);
    /* librdkafka's parser crashes on a string that spans two segments of a buffer. */
    rd_buf_write_ensure_contig(&response->rkbuf_buf, size);
    response->rkbuf_reqhdr = whole->rkbuf_reqhdr;
    response->rkbuf_rkb = whole->rkbuf_rkb;
    rd_kafka_broker_keep(response->rkbuf_rkb);

    rd_kafka_buf_write_arraycnt(response, 1);
    rd_kafka_buf_write_kstr(response, part->topic);
    rd_kafka_buf_write_arraycnt(response, 1);
    merge_append(response, part->entry);
    rd_kafka_buf_write_tags_empty(response);
    merge_append(response, trailer);
    rd_slice_init_full(&response->rkbuf_reader, &response->rkbuf_buf);
    return response;
}

/* Ends each part of a merged request. librdkafka calls this once, whether the request was answered, timed out, lost its
 * connection or was purged. A part can succeed only through its own entry in a valid response.
 *
 * The other parts of an answered request fail with _BAD_MSG, for which librdkafka assumes that the batch may have been
 * written. With the parser's own _UNDERFLOW, it would claim that it was not. */
static void merge_finish(rd_kafka_t *rk, rd_kafka_broker_t *rkb, rd_kafka_resp_err_t err, rd_kafka_buf_t *response,
                         rd_kafka_buf_t *merged, void *opaque) {
    struct merge_parts *parts = opaque;
    rd_slice_t trailer = RD_ZERO_INIT;
    if (!err && !merge_read_response(parts, response, &trailer))
        err = RD_KAFKA_RESP_ERR__BAD_MSG;

    for (size_t i = 0; i < parts->count; i++) {
        const struct merge_part *part = &parts->items[i];
        /* Without this flag, librdkafka would report after a timeout that the batch was certainly not written. */
        part->request->rkbuf_flags |= rd_kafka_buf_was_sent(merged);
        /* The call frees the part's request and its response. */
        if (!err && part->has_entry)
            rd_kafka_buf_callback(rk, rkb, err, merge_response_for(part, response, trailer), part->request);
        else
            rd_kafka_buf_callback(rk, rkb, err ? err : RD_KAFKA_RESP_ERR__BAD_MSG, NULL, part->request);
    }
    rd_free(parts);
}

/* ---- Merging the requests ---- */

/* Whether `request` is a part that no write has touched, in the given version. A merged request has no partition. */
static rd_bool_t merge_is_part(const rd_kafka_buf_t *request, int16_t version) {
    return request->rkbuf_reqhdr.ApiKey == RD_KAFKAP_Produce && request->rkbuf_batch.rktp &&
           request->rkbuf_corrid == 0 && request->rkbuf_reqhdr.ApiVersion == version &&
           version >= MERGE_MIN_VERSION && version <= MERGE_MAX_VERSION;
}

/* Removes the first `count` requests from the output queue. */
static struct merge_parts *merge_take_parts(rd_kafka_broker_t *rkb, size_t count) {
    struct merge_parts *parts = rd_calloc(1, sizeof(*parts) + count * sizeof(struct merge_part));
    parts->count = count;
    for (size_t i = 0; i < count; i++) {
        rd_kafka_buf_t *request = TAILQ_FIRST(&rkb->rkb_outbufs.rkbq_bufs);
        rd_kafka_bufq_deq(&rkb->rkb_outbufs, request);
        /* The request holds a reference to its partition, which keeps the topic's name alive. */
        parts->items[i].request = request;
        parts->items[i].topic = request->rkbuf_batch.rktp->rktp_rkt->rkt_topic;
        parts->items[i].partition = request->rkbuf_batch.rktp->rktp_partition;
    }
    qsort(parts->items, count, sizeof(struct merge_part), merge_compare_parts);
    return parts;
}

/* Moves a part's entry, which is its partition's number and its batch, to the end of `merged`. */
static void merge_move_entry(rd_kafka_buf_t *merged, rd_kafka_buf_t *rkbuf) {
    const int log_decode_errors = LOG_ERR;
    int32_t always_one;

    rd_kafka_buf_skip(rkbuf, RD_KAFKAP_REQHDR_SIZE);
    rd_kafka_buf_skip_str_no_flexver(rkbuf); /* The client ID. */
    rd_kafka_buf_skip_tags(rkbuf);
    rd_kafka_buf_skip_str(rkbuf);    /* The transactional ID. */
    rd_kafka_buf_skip(rkbuf, 2 + 4); /* The acks and the timeout. */
    rd_kafka_buf_read_arraycnt(rkbuf, &always_one, 1);
    rd_kafka_buf_skip_str(rkbuf); /* The topic. */
    rd_kafka_buf_read_arraycnt(rkbuf, &always_one, 1);

    rd_slice_t entry = rkbuf->rkbuf_reader;
    /* The tags of the topic and of the request follow. Both are empty, and take one byte each. */
    if (rkbuf->rkbuf_flags & RD_KAFKA_OP_F_FLEXVER)
        entry.end -= 2;
    merge_append(merged, entry);

    /* Free the part's bytes, so that a batch in flight is not in memory twice. A retry builds a new request. */
    rd_buf_destroy(&rkbuf->rkbuf_buf);
    rd_buf_init(&rkbuf->rkbuf_buf, 0, 0);
    return;

err_parse:
    RD_BUG("cannot read a Produce request that this library has just written");
}

static rd_bool_t merge_starts_topic(const struct merge_parts *parts, size_t index) {
    return index == 0 || rd_kafkap_str_cmp(parts->items[index - 1].topic, parts->items[index].topic) != 0;
}

/* Writes the array of topics, each with the array of its parts' entries. */
static void merge_write_topics(rd_kafka_buf_t *merged, const struct merge_parts *parts) {
    size_t topics = 0;
    for (size_t i = 0; i < parts->count; i++)
        topics += merge_starts_topic(parts, i);
    rd_kafka_buf_write_arraycnt(merged, topics);

    for (size_t start = 0, end; start < parts->count; start = end) {
        end = start + 1;
        while (end < parts->count && !merge_starts_topic(parts, end))
            end++;
        rd_kafka_buf_write_kstr(merged, parts->items[start].topic);
        rd_kafka_buf_write_arraycnt(merged, end - start);
        for (size_t i = start; i < end; i++)
            merge_move_entry(merged, parts->items[i].request);
        rd_kafka_buf_write_tags_empty(merged);
    }
}

/* Replaces the parts at the head of the output queue, from `first` on, with one request. Returns the queue's new head.
 * A part that is alone, or too large to share a request, stays as it is. */
static rd_kafka_buf_t *merge_queued_parts(rd_kafka_broker_t *rkb, rd_kafka_buf_t *first) {
    if (!merge_is_enabled(rkb))
        return first;

    const int16_t version = first->rkbuf_reqhdr.ApiVersion;
    size_t count = 0, bytes = 0;
    for (rd_kafka_buf_t *it = first; it && merge_is_part(it, version); it = TAILQ_NEXT(it, rkbuf_link)) {
        if (bytes + rd_buf_len(&it->rkbuf_buf) > merge_max_bytes(rkb))
            break;
        bytes += rd_buf_len(&it->rkbuf_buf);
        count++;
    }
    if (count < 2)
        return first;

    struct merge_parts *parts = merge_take_parts(rkb, count);
    const rd_bool_t is_flexible = (first->rkbuf_flags & RD_KAFKA_OP_F_FLEXVER) != 0;
    rd_kafka_buf_t *merged = rd_kafka_buf_new_flexver_request(rkb, RD_KAFKAP_Produce, 1, 0, is_flexible);
    rd_kafka_buf_ApiVersion_set(merged, version, first->rkbuf_features);
    /* The messages stay with the parts. */
    rd_kafka_msgq_init(&merged->rkbuf_batch.msgq);
    merged->rkbuf_cb = merge_finish;
    merged->rkbuf_opaque = parts;
    merged->rkbuf_ts_enq = first->rkbuf_ts_enq;
    merged->rkbuf_ts_timeout = first->rkbuf_ts_timeout;

    /* The body is smaller than the parts were, because each had a header. With TLS, each segment costs a system call. */
    rd_buf_write_ensure_contig(&merged->rkbuf_buf, bytes);
    /* All topics of the relay's producers have the same settings. */
    const rd_kafka_topic_conf_t *settings = &first->rkbuf_batch.rktp->rktp_rkt->rkt_conf;
    rd_kafka_buf_write_kstr(merged, NULL); /* The transactional ID. */
    rd_kafka_buf_write_i16(merged, (int16_t)settings->required_acks);
    rd_kafka_buf_write_i32(merged, settings->request_timeout_ms);
    merge_write_topics(merged, parts);
    rd_kafka_buf_finalize(rkb->rkb_rk, merged);

    TAILQ_INSERT_HEAD(&rkb->rkb_outbufs.rkbq_bufs, merged, rkbuf_link);
    rd_atomic32_add(&rkb->rkb_outbufs.rkbq_cnt, 1);
    return merged;
}
