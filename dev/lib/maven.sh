# Java libraries, each with all that it needs, from Maven Central or where Maven's own settings send it.
# shellcheck shell=bash

# maven_libraries DIRECTORY GROUP:ARTIFACT:VERSION...: the libraries go into DIRECTORY/libs.
maven_libraries() {
    local dir=$1
    shift
    maven_pom "$@" >"$dir/pom.xml"
    (
        cd "$dir" || exit
        mvn -q -B -C -Dstyle.color=never org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies \
            -DoutputDirectory=libs
    )
}

maven_pom() {
    local coordinates group artifact version
    cat <<'POM'
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>pgoutbox.dev</groupId>
  <artifactId>libraries</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
POM
    for coordinates in "$@"; do
        IFS=: read -r group artifact version <<<"$coordinates"
        cat <<POM
    <dependency>
      <groupId>$group</groupId>
      <artifactId>$artifact</artifactId>
      <version>$version</version>
    </dependency>
POM
    done
    cat <<'POM'
  </dependencies>
</project>
POM
}
