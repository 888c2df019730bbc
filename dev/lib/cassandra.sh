# Apache Cassandra, one node in the data center `dc1`, as jars from Maven Central.
# shellcheck shell=bash

# Cassandra 5.0 does not start on a Java later than 17.
readonly CASSANDRA_VERSION=5.0.9 CASSANDRA_JAVA_VERSION=17
readonly CASSANDRA_HOME=$DIST/cassandra-$CASSANDRA_VERSION

cassandra_servers() { echo cassandra; }

cassandra_packages() {
    want_command "openjdk-$CASSANDRA_JAVA_VERSION-jre-headless" cassandra_java
    [[ -d $CASSANDRA_HOME ]] || want_command maven command -v mvn
}

cassandra_install() { install_once "Cassandra $CASSANDRA_VERSION" "$CASSANDRA_HOME" cassandra_download; }

cassandra_java() {
    local java
    for java in "${JAVA_HOME:-/nowhere}/bin/java" "$(command -v java)" /usr/lib/jvm/*/bin/java; do
        if [[ -x $java ]] && (($(java_major "$java") == CASSANDRA_JAVA_VERSION)); then
            echo "$java"
            return
        fi
    done
    return 1
}

cassandra_download() (
    local part=$DIST/.cassandra.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir "$part"
    maven_libraries "$part" "org.apache.cassandra:cassandra-all:$CASSANDRA_VERSION"
    ls "$part/libs/cassandra-all-$CASSANDRA_VERSION.jar"
    chmod -R a+rX "$part"
    mv "$part" "$CASSANDRA_HOME"
)

cassandra_up() {
    local server=cassandra dir=$STATE/cassandra account java
    account=$(server_account nobody)
    java=$(cassandra_java) || die "found no Java $CASSANDRA_JAVA_VERSION: set JAVA_HOME"
    if server_pid "$server" >/dev/null; then
        say "$server is already running"
        return
    fi
    own_directory "$account" "$dir"
    check_passage "$account" "$CASSANDRA_HOME/libs"
    assign_port "$server"
    assign_port "$server" storage
    echo "Cassandra $CASSANDRA_VERSION" >"$dir/version"
    echo "tombstone_failure_threshold: ${CASSANDRA_MAX_TOMBSTONES:-100000}" >"$dir/extra.yaml"
    # The server's account may be unable to read the repository.
    install -m 755 "$HERE/lib/cassandra-node" "$dir/node"
    start_server "$server" "$account" cassandra_ready env CASSANDRA_JAVA="$java" CASSANDRA_LIBS="$CASSANDRA_HOME/libs" \
        "$dir/node" "$dir" 127.0.0.1 dc1 "$(server_port "$server" storage)" "$(server_port "$server")"
}

cassandra_ready() { grep -q 'Startup complete' "$STATE/$1/log"; }

cassandra_env() {
    local java
    if [[ -d $CASSANDRA_HOME ]] && java=$(cassandra_java); then
        export_line CASSANDRA_JAVA "$java"
        export_line CASSANDRA_LIBS "$CASSANDRA_HOME/libs"
    fi
    if server_pid cassandra >/dev/null; then export_line CASSANDRA_NODES "127.0.0.1:$(server_port cassandra)"; fi
}
