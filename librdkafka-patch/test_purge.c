/* Purges a producer while one request is sent and the next is half written. The sent batch must be reported as possibly
 * written, because the relay otherwise takes its events for never delivered. tests/fuzz.rs runs this.
 *
 * The mock broker is a child process, so that a signal can stop it from reading. */

#include <signal.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "test_support.h"

/* This is far more than the sockets of both sides buffer. */
#define LARGE_BYTES 20000000
#define SENT_PARTITION 0
#define HALF_WRITTEN_PARTITION 1

static atomic_int whole_writes, partial_writes;
static rd_kafka_msg_status_t statuses[2];

static void count_writes(const rd_kafka_t *rk, int level, const char *facility, const char *text) {
    whole_writes += strstr(text, "Sent ProduceRequest") != NULL;
    partial_writes += strstr(text, "Sent partial ProduceRequest") != NULL;
}

static void record_status(rd_kafka_t *rk, const rd_kafka_message_t *message, void *opaque) {
    statuses[message->partition] = rd_kafka_message_status(message);
}

/* Starts the broker, and copies its address to `address`. */
static pid_t start_broker(char *address, size_t size) {
    int ends[2];
    CHECK(pipe(ends) == 0);
    pid_t child = fork();
    CHECK(child >= 0);
    if (child > 0) {
        close(ends[1]);
        CHECK(read(ends[0], address, size) > 0);
        return child;
    }

    prctl(PR_SET_PDEATHSIG, SIGKILL);
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set(conf, "log_level", "3");
    rd_kafka_mock_cluster_t *cluster = rd_kafka_mock_cluster_new(rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0), 1);
    const char *bootstraps = rd_kafka_mock_cluster_bootstraps(cluster);
    CHECK(write(ends[1], bootstraps, strlen(bootstraps) + 1) > 0);
    for (;;)
        pause();
}

static void produce(rd_kafka_t *producer, int partition, size_t bytes) {
    CHECK(!rd_kafka_producev(producer, RD_KAFKA_V_TOPIC("orders"), RD_KAFKA_V_PARTITION(partition),
                             RD_KAFKA_V_VALUE(calloc(1, bytes), bytes), RD_KAFKA_V_MSGFLAGS(RD_KAFKA_MSG_F_FREE),
                             RD_KAFKA_V_END));
}

static void wait_for(atomic_int *counter) {
    for (int waited_ms = 0; *counter == 0; waited_ms++) {
        CHECK(waited_ms < TIMEOUT_MS);
        usleep(1000);
    }
}

int main(void) {
    char address[64];
    pid_t broker = start_broker(address, sizeof(address));

    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set(conf, "bootstrap.servers", address);
    set(conf, "enable.idempotence", "true");
    set(conf, "message.max.bytes", "30000000");
    set(conf, "socket.send.buffer.bytes", "65536");
    set(conf, "debug", "protocol");
    rd_kafka_conf_set_log_cb(conf, count_writes);
    rd_kafka_conf_set_dr_msg_cb(conf, record_status);
    rd_kafka_t *producer = rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0);
    pgoutbox_merge_requests(producer);

    /* The producer connects and gets its ID while the broker still answers. */
    produce(producer, SENT_PARTITION, 1);
    produce(producer, HALF_WRITTEN_PARTITION, 1);
    CHECK(!rd_kafka_flush(producer, TIMEOUT_MS));
    kill(broker, SIGSTOP);
    waitpid(broker, NULL, WUNTRACED);

    whole_writes = partial_writes = 0;
    produce(producer, SENT_PARTITION, 1);
    wait_for(&whole_writes);
    produce(producer, HALF_WRITTEN_PARTITION, LARGE_BYTES);
    wait_for(&partial_writes);

    CHECK(!rd_kafka_purge(producer, RD_KAFKA_PURGE_F_QUEUE));
    CHECK(!rd_kafka_flush(producer, TIMEOUT_MS));
    CHECK(statuses[SENT_PARTITION] == RD_KAFKA_MSG_STATUS_POSSIBLY_PERSISTED);
    CHECK(statuses[HALF_WRITTEN_PARTITION] == RD_KAFKA_MSG_STATUS_NOT_PERSISTED);

    kill(broker, SIGKILL);
    waitpid(broker, NULL, 0);
    rd_kafka_destroy(producer);
    puts("the purge passed");
    return 0;
}
