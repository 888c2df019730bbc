# Apache Kafka, one broker, as jars from Maven Central.
# shellcheck shell=bash

readonly KAFKA_VERSION=4.4.0 KAFKA_SCALA=2.13 KAFKA_LOG4J=2.25.5 KAFKA_JAVA=17
readonly KAFKA_HOME=$DIST/kafka-$KAFKA_VERSION
# What every JVM with Kafka is started with: the options, the class path, and an archive of loaded classes, with which a
# broker starts for half the work.
readonly KAFKA_ARGUMENTS=$KAFKA_HOME/archive/java.arguments

kafka_servers() { echo kafka; }

kafka_packages() {
    want_command default-jre-headless find_java
    [[ -d $KAFKA_HOME ]] || want_command maven command -v mvn
}

kafka_install() {
    install_once "Kafka $KAFKA_VERSION" "$KAFKA_HOME" kafka_download
    install_once "Kafka's classes" "$KAFKA_HOME/archive" kafka_archive
}

# Prints the path of a Java that is new enough.
find_java() {
    local java
    for java in "${JAVA_HOME:-/nowhere}/bin/java" "$(command -v java)" /usr/lib/jvm/*/bin/java; do
        if [[ -x $java ]] && (($(java_major "$java") >= KAFKA_JAVA)); then
            echo "$java"
            return
        fi
    done
    return 1
}

java_major() { "$1" -version 2>&1 | awk -F'"' '/ version "/ { split($2, v, /[.-]/); major = v[1] } END { print major + 0 }'; }

kafka_download() (
    local part=$DIST/.kafka.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir "$part" "$part/conf"
    kafka_log4j >"$part/conf/log4j2.properties"
    maven_libraries "$part" "org.apache.kafka:kafka_$KAFKA_SCALA:$KAFKA_VERSION" \
        "org.apache.kafka:kafka-tools:$KAFKA_VERSION" "org.apache.logging.log4j:log4j-slf4j-impl:$KAFKA_LOG4J"
    ls "$part/libs/kafka_$KAFKA_SCALA-$KAFKA_VERSION.jar" "$part/libs/kafka-tools-$KAFKA_VERSION.jar"
    chmod -R a+rX "$part"
    mv "$part" "$KAFKA_HOME"
)

# A broker that runs for a moment, and leaves behind what its JVM has loaded.
kafka_archive() (
    local part=$DIST/.kafka.archive java arguments port controller
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir "$part" "$part/archive"
    java=$(find_java)
    port=$(free_port) controller=$(free_port)
    kafka_properties "$port" "$controller" "$part/data" >"$part/server.properties"
    arguments="-XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData -cp $KAFKA_HOME/libs/*"
    arguments+=" -Dlog4j2.configurationFile=$KAFKA_HOME/conf/log4j2.properties"
    echo "$arguments" >"$part/java.arguments"
    "$java" "@$part/java.arguments" kafka.tools.StorageTool format --standalone --cluster-id="$(kafka_cluster_id)" \
        -c "$part/server.properties"
    "$java" -XX:ArchiveClassesAtExit="$part/archive/classes.jsa" "@$part/java.arguments" kafka.Kafka \
        "$part/server.properties" >"$part/log" 2>&1 &
    end_once_ready $! "$part/log" 'Kafka Server started'
    # A JVM that cannot use the archive, another version say, goes on without it.
    echo "$arguments -Xlog:cds=off -Xlog:cds+dynamic=off -XX:SharedArchiveFile=$KAFKA_HOME/archive/classes.jsa" \
        >"$part/archive/java.arguments"
    chmod -R a+rX "$part/archive"
    mv "$part/archive" "$KAFKA_HOME/archive"
)

# Warnings, and the one line that says that a broker is ready.
kafka_log4j() {
    cat <<'CONF'
appender.console.type = Console
appender.console.name = console
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d %p %c{1}: %m%n
rootLogger.level = warn
rootLogger.appenderRef.console.ref = console
logger.ready.name = kafka.server.KafkaRaftServer
logger.ready.level = info
CONF
}

kafka_up() {
    local server=kafka dir=$STATE/kafka account java
    account=$(server_account nobody)
    java=$(find_java) || die "found no Java of version $KAFKA_JAVA or newer: set JAVA_HOME"
    if server_pid "$server" >/dev/null; then
        say "$server is already running"
        return
    fi
    own_directory "$account" "$dir"
    check_passage "$account" "$KAFKA_HOME/libs"
    assign_port "$server"
    assign_port "$server" controller
    kafka_properties "$(server_port "$server")" "$(server_port "$server" controller)" "$dir/data" >"$dir/server.properties"
    kafka_format "$account" "$java"
    echo "Kafka $KAFKA_VERSION" >"$dir/version"
    local memory=(-Xms128m -Xmx512m)
    # Huge pages save page faults, which are expensive in a virtual machine.
    if [[ ${PGOUTBOX_SERVICES_SET:-} == test ]]; then memory+=(-XX:+UseTransparentHugePages); fi
    start_server "$server" "$account" kafka_ready "$java" -Dpgoutbox.server="$dir" "${memory[@]}" \
        "@$KAFKA_ARGUMENTS" kafka.Kafka "$dir/server.properties"
}

# kafka_properties PORT CONTROLLER-PORT DATA
kafka_properties() {
    cat <<CONF
process.roles=broker,controller
node.id=1
controller.quorum.bootstrap.servers=127.0.0.1:$2
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$1,CONTROLLER://127.0.0.1:$2
advertised.listeners=PLAINTEXT://127.0.0.1:$1
inter.broker.listener.name=PLAINTEXT
log.dirs=$3

auto.create.topics.enable=true
num.partitions=6
# The default of 128 MiB would occupy a quarter of the heap.
log.cleaner.dedupe.buffer.size=4194304

# Kafka's own topics: as many copies as there are brokers, few partitions, no waiting for members of a group.
offsets.topic.replication.factor=1
offsets.topic.num.partitions=4
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=4
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=4
group.initial.rebalance.delay.ms=0

${PGOUTBOX_KAFKA_PROPERTIES:-}
CONF
}

# The note `formatted` comes last: without it the data directory is of a format that was interrupted.
kafka_format() {
    local account=$1 java=$2 dir=$STATE/kafka
    [[ -e $dir/formatted ]] && return
    say "creating kafka …"
    rm -rf "$dir/data"
    own_directory "$account" "$dir/data"
    quietly "the format of kafka" as "$account" "$java" "@$KAFKA_ARGUMENTS" kafka.tools.StorageTool format --standalone \
        --cluster-id="$(kafka_cluster_id)" -c "$dir/server.properties"
    touch "$dir/formatted"
}

# A UUID in Kafka's spelling: base64 for addresses, and never with a dash in front.
kafka_cluster_id() { head -c 16 /dev/urandom | base64 | tr '+/' '-_' | sed 's/=*$//; s/^-/A/'; }

kafka_ready() { grep -q 'Kafka Server started' "$STATE/$1/log"; }

kafka_env() {
    local java
    if java=$(find_java); then export_line JAVA "$java"; fi
    if [[ -d $KAFKA_HOME ]]; then
        export_line KAFKA_ARGUMENTS "$KAFKA_ARGUMENTS"
        export_line KAFKA_LIBS "$KAFKA_HOME/libs"
        export_line KAFKA_CONF "$KAFKA_HOME/conf"
    fi
    if server_pid kafka >/dev/null; then export_line KAFKA_BROKERS "127.0.0.1:$(server_port kafka)"; fi
}
