/* Sends merged requests to librdkafka's mock broker in each version of Produce, and reads the records back. The real
 * brokers of the other tests only ever get the newest version. tests/fuzz.rs runs this. */

#include <string.h>

#include "test_support.h"

#define PRODUCE_API_KEY 0
#define PARTITIONS 30
#define TOPIC_COUNT 2
#define RECORDS (TOPIC_COUNT * PARTITIONS)
static const char *const TOPICS[TOPIC_COUNT] = {"orders", "invoices"};

static int delivered;

static void count_delivery(rd_kafka_t *rk, const rd_kafka_message_t *message, void *opaque) {
    CHECK(!message->err && message->offset >= 0);
    delivered++;
}

/* Sends each partition one record, whose value is its topic and partition, and waits for the reports. */
static void produce_everywhere(rd_kafka_t *producer) {
    delivered = 0;
    for (int i = 0; i < RECORDS; i++) {
        char value[32];
        const char *topic = TOPICS[i % TOPIC_COUNT];
        int partition = i / TOPIC_COUNT, length = snprintf(value, sizeof(value), "%s %d", topic, partition);
        CHECK(!rd_kafka_producev(producer, RD_KAFKA_V_TOPIC(topic), RD_KAFKA_V_PARTITION(partition),
                                 RD_KAFKA_V_VALUE(value, (size_t)length), RD_KAFKA_V_MSGFLAGS(RD_KAFKA_MSG_F_COPY),
                                 RD_KAFKA_V_END));
    }
    CHECK(!rd_kafka_flush(producer, TIMEOUT_MS) && delivered == RECORDS);
}

static size_t count_produce_requests(rd_kafka_mock_cluster_t *cluster) {
    size_t all, produce = 0;
    rd_kafka_mock_request_t **requests = rd_kafka_mock_get_requests(cluster, &all);
    for (size_t i = 0; i < all; i++)
        produce += rd_kafka_mock_request_api_key(requests[i]) == PRODUCE_API_KEY;
    rd_kafka_mock_request_destroy_array(requests, all);
    return produce;
}

static void check_each_record_is_in_its_partition(const char *brokers, int records) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set(conf, "bootstrap.servers", brokers);
    set(conf, "group.id", "unused");
    set(conf, "enable.auto.commit", "false");
    set(conf, "check.crcs", "true");
    set(conf, "fetch.wait.max.ms", "10");
    rd_kafka_t *consumer = rd_kafka_new(RD_KAFKA_CONSUMER, conf, NULL, 0);
    rd_kafka_poll_set_consumer(consumer);
    rd_kafka_topic_partition_list_t *partitions = rd_kafka_topic_partition_list_new(RECORDS);
    for (int i = 0; i < RECORDS; i++)
        rd_kafka_topic_partition_list_add(partitions, TOPICS[i % TOPIC_COUNT], i / TOPIC_COUNT)->offset = 0;
    CHECK(!rd_kafka_assign(consumer, partitions));
    rd_kafka_topic_partition_list_destroy(partitions);

    while (records-- > 0) {
        char expected[32];
        rd_kafka_message_t *message = rd_kafka_consumer_poll(consumer, TIMEOUT_MS);
        CHECK(message && !message->err);
        snprintf(expected, sizeof(expected), "%s %d", rd_kafka_topic_name(message->rkt), message->partition);
        CHECK(message->len == strlen(expected) && memcmp(message->payload, expected, message->len) == 0);
        rd_kafka_message_destroy(message);
    }
    rd_kafka_destroy(consumer);
}

/* Returns how many requests a producer needs to write to every partition once. */
static size_t requests_needed(int16_t version, int merges) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set(conf, "test.mock.num.brokers", "1");
    set(conf, "log_level", "3");
    set(conf, "enable.idempotence", "true");
    /* Nothing is sent before the flush, so all batches are ready at once. */
    set(conf, "linger.ms", "60000");
    rd_kafka_conf_set_dr_msg_cb(conf, count_delivery);
    rd_kafka_t *producer = rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0);
    if (merges)
        pgoutbox_merge_requests(producer);

    rd_kafka_mock_cluster_t *cluster = rd_kafka_handle_mock_cluster(producer);
    CHECK(!rd_kafka_mock_set_apiversion(cluster, PRODUCE_API_KEY, 0, version));
    for (int i = 0; i < TOPIC_COUNT; i++)
        CHECK(!rd_kafka_mock_topic_create(cluster, TOPICS[i], PARTITIONS, 1));

    /* The first round is not counted, because the partitions become known one after the other. */
    produce_everywhere(producer);
    rd_kafka_mock_start_request_tracking(cluster);
    produce_everywhere(producer);
    size_t requests = count_produce_requests(cluster);
    check_each_record_is_in_its_partition(rd_kafka_mock_cluster_bootstraps(cluster), 2 * RECORDS);
    rd_kafka_destroy(producer);
    return requests;
}

int main(void) {
    CHECK(requests_needed(10, 0) == RECORDS);
    for (int16_t version = 3; version <= 10; version++) {
        /* The mock's response in version 5 lacks a field, so librdkafka rejects it with or without the patch. */
        if (version == 5)
            continue;
        /* A second request is possible, because the first round's flush can still send the second round's first records. */
        CHECK(requests_needed(version, 1) <= 2);
    }
    puts("all versions passed");
    return 0;
}
