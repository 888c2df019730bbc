# A schema registry that speaks Confluent's API, which tests start for themselves: Apicurio Registry, with its data in
# memory, as an archive from Maven Central. 2.3.1 is the last version that is there as a whole.
# shellcheck shell=bash

readonly REGISTRY_VERSION=2.3.1.Final
readonly REGISTRY_HOME=$DIST/registry-$REGISTRY_VERSION
# As with Kafka: the options, the program, and an archive of loaded classes.
readonly REGISTRY_ARGUMENTS=$REGISTRY_HOME/archive/java.arguments

registry_servers() { :; }
registry_up() { :; }
registry_packages() {
    want_command default-jre-headless find_java
    [[ -d $REGISTRY_HOME ]] || want_command maven command -v mvn
}

registry_install() {
    install_once "a schema registry" "$REGISTRY_HOME" registry_download
    install_once "the schema registry's classes" "$REGISTRY_HOME/archive" registry_archive
}

registry_download() (
    local part=$DIST/.registry.part name=apicurio-registry-app
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part/home"
    cd "$part" || exit
    mvn -q -B -C -Dstyle.color=never org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy \
        -Dartifact="io.apicurio:$name:$REGISTRY_VERSION:tar.gz:all" -DoutputDirectory="$part"
    tar -xzf "$name-$REGISTRY_VERSION-all.tar.gz" -C home
    mv "home/$name-$REGISTRY_VERSION-runner.jar" home/registry.jar
    chmod -R a+rX home
    mv home "$REGISTRY_HOME"
)

# A registry that runs for a moment, and leaves behind what its JVM has loaded.
registry_archive() (
    local part=$DIST/.registry.archive java arguments
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part/archive"
    java=$(find_java)
    arguments=(-XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData -Xmx256m -Dquarkus.http.host=127.0.0.1)
    "$java" -XX:ArchiveClassesAtExit="$part/archive/classes.jsa" -Dquarkus.http.port="$(free_port)" "${arguments[@]}" \
        -jar "$REGISTRY_HOME/registry.jar" >"$part/log" 2>&1 &
    end_once_ready $! "$part/log" ' started in '
    echo "${arguments[*]} -Xlog:cds=off -Xlog:cds+dynamic=off" "-XX:SharedArchiveFile=$REGISTRY_HOME/archive/classes.jsa" \
        "-jar $REGISTRY_HOME/registry.jar" >"$part/archive/java.arguments"
    chmod -R a+rX "$part/archive"
    mv "$part/archive" "$REGISTRY_HOME/archive"
)

registry_env() {
    if [[ -d $REGISTRY_HOME/archive ]]; then export_line REGISTRY_ARGUMENTS "$REGISTRY_ARGUMENTS"; fi
}
