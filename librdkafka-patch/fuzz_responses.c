/* Fuzzes the splitting of a merged request's response. tests/fuzz.rs runs it with AddressSanitizer and UBSan.
 *
 * Each round invents the parts of a request, and encodes a response to them with its own code. It may then damage the
 * response, and passes it to merge_finish(). Callbacks that stand in for librdkafka's check what each part gets.
 *
 * MERGE_FUZZ_SEED and MERGE_FUZZ_ROUNDS choose the inputs. A failure prints the seed and the round. */

#include "patched_broker.c"

#define MAX_PARTS 12
#define MAX_RESPONSE_BYTES 65536

/* One name is a prefix of another, and one is so long that its length takes two bytes in the flexible versions. */
#define TEN "0123456789"
static const char *const TOPICS[] = {"a", "ab", "orders", TEN TEN TEN TEN TEN TEN TEN TEN TEN TEN TEN TEN TEN TEN};

enum damage {
    INTACT,
    MISSING_ENTRY,
    REPEATED_ENTRY,
    UNKNOWN_PARTITION,
    UNKNOWN_TOPIC,
    NULL_RECORD_ERRORS,
    CUT_SHORT,
    /* The response may or may not be valid afterwards. */
    OVERWRITTEN_BYTES,
    /* There is no response. */
    TIMED_OUT,
    DAMAGE_COUNT
};

struct bytes {
    size_t size;
    uint8_t data[MAX_RESPONSE_BYTES];
};

/* What the response says about one partition. */
struct entry {
    const char *topic;
    int32_t partition;
    struct bytes encoded;
};

/* One part of the request, and how merge_finish() has ended it. */
struct fuzzed_part {
    rd_kafkap_str_t topic;
    struct entry entry;
    int callbacks;
    rd_kafka_resp_err_t err;
    rd_bool_t was_sent;
    struct bytes response;
};

static uint64_t seed, round_number, random_state;
static int16_t version;

#define CHECK(condition)                                                                                              \
    do {                                                                                                              \
        if (!(condition)) {                                                                                           \
            fprintf(stderr, "line %d, seed %" PRIu64 ", round %" PRIu64 ": %s\n", __LINE__, seed, round_number,       \
                    #condition);                                                                                      \
            exit(1);                                                                                                  \
        }                                                                                                             \
    } while (0)

/* A linear congruential generator, so that a seed means the same with every C library. */
static size_t random_below(size_t limit) {
    random_state = random_state * 6364136223846793005u + 1442695040888963407u;
    return (random_state >> 33) % limit;
}

/* ---- Kafka's encoding, written without librdkafka's help ---- */

static rd_bool_t is_flexible(void) {
    return version >= 9;
}

static void put(struct bytes *to, const void *data, size_t size) {
    CHECK(to->size + size <= MAX_RESPONSE_BYTES);
    memcpy(to->data + to->size, data, size);
    to->size += size;
}

static void put_integer(struct bytes *to, int64_t value, int size) {
    while (size-- > 0)
        put(to, &(uint8_t){(uint8_t)((uint64_t)value >> (8 * size))}, 1);
}

static void put_varint(struct bytes *to, size_t value) {
    for (; value >= 0x80; value >>= 7)
        put_integer(to, (int64_t)(value | 0x80), 1);
    put_integer(to, (int64_t)value, 1);
}

/* Writes the length of an array or a string, which takes `fixed_size` bytes in the older versions. Null is -1. */
static void put_length(struct bytes *to, int length, int fixed_size) {
    if (is_flexible())
        put_varint(to, (size_t)(length + 1));
    else
        put_integer(to, length, fixed_size);
}

static void put_noise(struct bytes *to, size_t size) {
    while (size-- > 0)
        put_integer(to, (int64_t)random_below(256), 1);
}

/* Writes a string that is null, or long enough to span several of librdkafka's default segments. */
static void put_error_message(struct bytes *to) {
    int length = random_below(4) == 0 ? (int)random_below(1000) : -1;
    put_length(to, length, 2);
    put_noise(to, (size_t)RD_MAX(length, 0));
}

static void put_tags(struct bytes *to, size_t count) {
    if (!is_flexible())
        return;
    put_varint(to, count);
    for (size_t tag = 0; tag < count; tag++) {
        size_t size = random_below(20);
        put_varint(to, tag);
        put_varint(to, size);
        put_noise(to, size);
    }
}

static void put_topic_name(struct bytes *to, const char *topic) {
    put_length(to, (int)strlen(topic), 2);
    put(to, topic, strlen(topic));
}

static void invent_entry(struct entry *entry, const char *topic, int32_t partition, int record_errors) {
    struct bytes *to = &entry->encoded;
    entry->topic = topic;
    entry->partition = partition;
    to->size = 0;
    put_integer(to, partition, 4);
    put_noise(to, version >= 5 ? 26 : 18);
    if (version >= 8) {
        put_length(to, record_errors, 4);
        for (int i = 0; i < record_errors; i++) {
            put_noise(to, 4);
            put_error_message(to);
            put_tags(to, random_below(2));
        }
        put_error_message(to);
    }
    put_tags(to, random_below(3));
}

/* Encodes a response. Neighbouring entries of one topic share its element, so a shuffled topic can occur several times. */
static void encode_response(struct bytes *to, const struct entry **entries, size_t count, const struct bytes *trailer) {
    int topics = 0;
    for (size_t i = 0; i < count; i++)
        topics += i == 0 || entries[i]->topic != entries[i - 1]->topic;
    to->size = 0;
    put_length(to, topics, 4);

    for (size_t start = 0, end = 0; start < count; start = end) {
        while (end < count && entries[end]->topic == entries[start]->topic)
            end++;
        put_topic_name(to, entries[start]->topic);
        put_length(to, (int)(end - start), 4);
        for (size_t i = start; i < end; i++)
            put(to, entries[i]->encoded.data, entries[i]->encoded.size);
        put_tags(to, 0);
    }
    put(to, trailer->data, trailer->size);
}

/* ---- Calling the patch ---- */

static void record_result(rd_kafka_t *rk, rd_kafka_broker_t *rkb, rd_kafka_resp_err_t err, rd_kafka_buf_t *response,
                          rd_kafka_buf_t *request, void *opaque) {
    struct fuzzed_part *part = opaque;
    part->callbacks++;
    part->err = err;
    part->was_sent = rd_kafka_buf_was_sent(request) != 0;
    CHECK((response == NULL) == (err != RD_KAFKA_RESP_ERR_NO_ERROR));
    if (!response)
        return;
    size_t size = rd_kafka_buf_read_remain(response);
    const void *contiguous = rd_slice_ensure_contig(&response->rkbuf_reader, size);
    CHECK(contiguous);
    put(&part->response, contiguous, size);
}

/* Ends a merged request of these parts, as librdkafka does with this response. Without one, the request times out. */
static void finish(rd_kafka_broker_t *rkb, struct fuzzed_part *fuzzed, size_t count, const struct bytes *encoded) {
    struct merge_parts *parts = rd_calloc(1, sizeof(*parts) + count * sizeof(struct merge_part));
    parts->count = count;
    for (size_t i = 0; i < count; i++) {
        rd_kafka_buf_t *request = rd_kafka_buf_new(0, 0);
        request->rkbuf_cb = record_result;
        request->rkbuf_opaque = &fuzzed[i];
        parts->items[i] =
            (struct merge_part){.request = request, .topic = &fuzzed[i].topic, .partition = fuzzed[i].entry.partition};
    }
    qsort(parts->items, count, sizeof(struct merge_part), merge_compare_parts);

    rd_kafka_buf_t *merged = rd_kafka_buf_new0(0, 0, RD_KAFKA_OP_F_SENT);
    merged->rkbuf_cb = merge_finish;
    merged->rkbuf_opaque = parts;
    if (!encoded) {
        rd_kafka_buf_callback(rkb->rkb_rk, rkb, RD_KAFKA_RESP_ERR__TIMED_OUT, NULL, merged);
        return;
    }

    /* The copy has exactly the response's size, so that AddressSanitizer notices a read beyond its end. */
    void *copy = rd_memdup(encoded->data, encoded->size);
    rd_kafka_buf_t *response = rd_kafka_buf_new_shadow(copy, encoded->size, rd_free);
    response->rkbuf_flags |= is_flexible() ? RD_KAFKA_OP_F_FLEXVER : 0;
    response->rkbuf_reqhdr.ApiVersion = version;
    response->rkbuf_rkb = rkb;
    rd_kafka_broker_keep(rkb);
    rd_kafka_buf_callback(rkb->rkb_rk, rkb, RD_KAFKA_RESP_ERR_NO_ERROR, response, merged);
}

/* ---- The rounds ---- */

static void check_gets_its_own_response(const struct fuzzed_part *part, const struct bytes *trailer) {
    static struct bytes expected;
    encode_response(&expected, (const struct entry *[]){&part->entry}, 1, trailer);
    CHECK(part->err == RD_KAFKA_RESP_ERR_NO_ERROR);
    CHECK(part->response.size == expected.size && memcmp(part->response.data, expected.data, expected.size) == 0);
}

/* After random damage, the right result is unknown. But a part's response must still have its own topic and partition, and
 * the error code and the offset that follow that partition's number somewhere in the whole response. */
static void check_invents_nothing(const struct fuzzed_part *part, const struct bytes *whole) {
    static struct bytes start;
    if (part->err == RD_KAFKA_RESP_ERR__BAD_MSG)
        return;
    start.size = 0;
    put_length(&start, 1, 4);
    put_topic_name(&start, part->entry.topic);
    put_length(&start, 1, 4);
    const uint8_t *entry = part->response.data + start.size;
    put_integer(&start, part->entry.partition, 4);
    CHECK(part->err == RD_KAFKA_RESP_ERR_NO_ERROR);
    CHECK(memcmp(part->response.data, start.data, start.size) == 0);
    CHECK(memmem(whole->data, whole->size, entry, 4 + 2 + 8));
}

static void invent_parts(struct fuzzed_part *parts, size_t count) {
    for (size_t i = 0; i < count; i++) {
        /* Different topics have partitions with the same numbers. */
        const char *topic = TOPICS[i / 3];
        invent_entry(&parts[i].entry, topic, (int32_t)(i % 3), (int)random_below(3));
        parts[i].topic = (rd_kafkap_str_t){.len = (int)strlen(topic), .str = topic};
        parts[i].callbacks = 0;
        parts[i].response.size = 0;
    }
}

static void shuffle(const struct entry **entries, size_t count) {
    for (size_t i = 1; i < count; i++) {
        size_t other = random_below(i + 1);
        const struct entry *swapped = entries[i];
        entries[i] = entries[other];
        entries[other] = swapped;
    }
}

/* Damages the entry at `victim`, or adds a wrong one. Returns the new number of entries. */
static size_t damage_entries(enum damage damage, const struct entry **entries, size_t count, size_t victim) {
    static struct entry wrong;
    switch (damage) {
    case MISSING_ENTRY:
        entries[victim] = entries[count - 1];
        return count - 1;
    case REPEATED_ENTRY:
        entries[count] = entries[victim];
        return count + 1;
    case UNKNOWN_PARTITION:
        invent_entry(&wrong, entries[victim]->topic, 3, 0);
        entries[count] = &wrong;
        return count + 1;
    case UNKNOWN_TOPIC:
        invent_entry(&wrong, "order", 0, 0);
        entries[count] = &wrong;
        return count + 1;
    case NULL_RECORD_ERRORS:
        invent_entry(&wrong, entries[victim]->topic, entries[victim]->partition, -1);
        entries[victim] = &wrong;
        return count;
    default:
        return count;
    }
}

static void damage_bytes(enum damage damage, struct bytes *response) {
    /* These values make lengths null, empty, negative or huge. */
    static const uint8_t extremes[] = {0x00, 0x01, 0x7f, 0x80, 0xff};
    if (damage == CUT_SHORT)
        response->size = 1 + random_below(response->size - 1);
    if (damage != OVERWRITTEN_BYTES)
        return;
    for (size_t places = 1 + random_below(3); places > 0; places--) {
        size_t at = random_below(response->size);
        uint8_t value = random_below(2) ? extremes[random_below(sizeof(extremes))] : (uint8_t)random_below(256);
        size_t length = 1 + random_below(2) * random_below(10);
        memset(response->data + at, value, RD_MIN(length, response->size - at));
    }
}

static void run_round(rd_kafka_broker_t *rkb) {
    static struct fuzzed_part parts[MAX_PARTS];
    static struct bytes trailer, response;
    const struct entry *entries[MAX_PARTS + 1];

    const enum damage damage = (enum damage)random_below(DAMAGE_COUNT);
    /* Record errors exist since version 8. */
    const int16_t oldest = damage == NULL_RECORD_ERRORS ? 8 : MERGE_MIN_VERSION;
    version = (int16_t)(oldest + random_below(MERGE_MAX_VERSION - oldest + 1));
    const size_t count = 2 + random_below(MAX_PARTS - 1), victim = random_below(count);
    invent_parts(parts, count);

    for (size_t i = 0; i < count; i++)
        entries[i] = &parts[i].entry;
    const size_t entry_count = damage_entries(damage, entries, count, victim);
    if (random_below(2))
        shuffle(entries, entry_count);
    trailer.size = 0;
    put_noise(&trailer, 4);
    put_tags(&trailer, random_below(2));
    encode_response(&response, entries, entry_count, &trailer);
    damage_bytes(damage, &response);

    finish(rkb, parts, count, damage == TIMED_OUT ? NULL : &response);

    for (size_t i = 0; i < count; i++) {
        CHECK(parts[i].callbacks == 1 && parts[i].was_sent);
        if (damage == INTACT || (damage == MISSING_ENTRY && i != victim))
            check_gets_its_own_response(&parts[i], &trailer);
        else if (damage == OVERWRITTEN_BYTES)
            check_invents_nothing(&parts[i], &response);
        else if (damage == TIMED_OUT)
            CHECK(parts[i].err == RD_KAFKA_RESP_ERR__TIMED_OUT);
        else
            CHECK(parts[i].err == RD_KAFKA_RESP_ERR__BAD_MSG);
    }
}

static uint64_t setting(const char *name, uint64_t fallback) {
    const char *text = getenv(name);
    return text ? strtoull(text, NULL, 10) : fallback;
}

static void discard_log(const rd_kafka_t *rk, int level, const char *facility, const char *text) {}

int main(void) {
    random_state = seed = setting("MERGE_FUZZ_SEED", 1);
    const uint64_t rounds = setting("MERGE_FUZZ_ROUNDS", 20000);

    /* The client has no address to connect to. Its internal broker serves as the owner of the buffers. */
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    rd_kafka_conf_set_log_cb(conf, discard_log);
    rd_kafka_t *rk = rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0);
    rd_kafka_broker_t *rkb = rd_kafka_broker_internal(rk);

    for (round_number = 0; round_number < rounds; round_number++)
        run_round(rkb);

    rd_kafka_broker_destroy(rkb);
    rd_kafka_destroy(rk);
    printf("%" PRIu64 " rounds passed\n", rounds);
    return 0;
}
