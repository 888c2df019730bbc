/* What the tests that use librdkafka's mock broker have in common. */

#include <stdio.h>
#include <stdlib.h>

#include "rdkafka.h"
#include "rdkafka_mock.h"

void pgoutbox_merge_requests(rd_kafka_t *rk);

#define TIMEOUT_MS 30000

#define CHECK(condition)                                               \
    do {                                                               \
        if (!(condition)) {                                            \
            fprintf(stderr, "line %d: %s\n", __LINE__, #condition);    \
            exit(1);                                                   \
        }                                                              \
    } while (0)

static void set(rd_kafka_conf_t *conf, const char *name, const char *value) {
    CHECK(rd_kafka_conf_set(conf, name, value, NULL, 0) == RD_KAFKA_CONF_OK);
}
