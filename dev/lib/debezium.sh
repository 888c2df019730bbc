# Debezium's connector for PostgreSQL, with the Kafka Connect that it runs in. Only `make parity` wants it: the test that
# writes its records down starts it, and ends it too.
# shellcheck shell=bash

# With another Kafka than the one it was built on, classes are missing.
readonly DEBEZIUM_VERSION=3.8.0.Final DEBEZIUM_KAFKA=4.4.0 DEBEZIUM_APICURIO=2.6.13.Final
readonly DEBEZIUM_HOME=$DIST/debezium-$DEBEZIUM_VERSION-apicurio-$DEBEZIUM_APICURIO

debezium_packages() {
    want_command "openjdk-$KAFKA_JAVA-jre-headless" find_java
    [[ -d $DEBEZIUM_HOME ]] || want_command maven command -v mvn
}

debezium_install() { install_once "Debezium $DEBEZIUM_VERSION" "$DEBEZIUM_HOME" debezium_download; }

debezium_download() (
    local part=$DIST/.debezium.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir "$part"
    maven_libraries "$part" "io.debezium:debezium-connector-postgres:$DEBEZIUM_VERSION" \
        "org.apache.kafka:connect-runtime:$DEBEZIUM_KAFKA" "org.apache.logging.log4j:log4j-slf4j-impl:$KAFKA_LOG4J" \
        "io.apicurio:apicurio-registry-utils-converter:$DEBEZIUM_APICURIO"
    ls "$part/libs/debezium-connector-postgres-$DEBEZIUM_VERSION.jar"
    chmod -R a+rX "$part"
    mv "$part" "$DEBEZIUM_HOME"
)

debezium_env() { if [[ -d $DEBEZIUM_HOME ]]; then export_line DEBEZIUM_LIBS "$DEBEZIUM_HOME/libs"; fi; }
