# Emulators of Amazon's services, which tests start for themselves: ElasticMQ for SQS, from Maven Central, and moto for SNS,
# from PyPI. Tests read both with Amazon's SDK, boto3.
# shellcheck shell=bash

readonly ELASTICMQ_VERSION=1.7.1 MOTO_VERSION=5.2.5 BOTO3_VERSION=1.45.11
readonly ELASTICMQ_HOME=$DIST/elasticmq-$ELASTICMQ_VERSION MOTO_HOME=$DIST/moto-$MOTO_VERSION-boto3-$BOTO3_VERSION

amazon_servers() { :; }
amazon_up() { :; }
amazon_packages() {
    want_command default-jre-headless find_java
    want_package python3-venv
    [[ -d $ELASTICMQ_HOME ]] || want_command maven command -v mvn
}

amazon_install() {
    install_once "ElasticMQ $ELASTICMQ_VERSION" "$ELASTICMQ_HOME" elasticmq_download
    install_once "moto $MOTO_VERSION and boto3 $BOTO3_VERSION" "$MOTO_HOME" moto_download
}

elasticmq_download() (
    local part=$DIST/.elasticmq.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    mkdir -p "$part"
    maven_libraries "$part" "org.elasticmq:elasticmq-server_2.13:$ELASTICMQ_VERSION"
    chmod -R a+rX "$part"
    mv "$part" "$ELASTICMQ_HOME"
)

# The scripts in a virtual environment contain its path, so only its interpreter works after the move.
moto_download() (
    local part=$DIST/.moto.part
    trap 'rm -rf "$part"' EXIT
    rm -rf "$part"
    /usr/bin/python3 -m venv "$part"
    "$part/bin/pip" install "moto[sqs,sns]==$MOTO_VERSION" "boto3==$BOTO3_VERSION" "botocore==$BOTO3_VERSION" \
        flask==3.1.3 flask-cors==6.1.0 werkzeug==3.1.9
    chmod -R a+rX "$part"
    mv "$part" "$MOTO_HOME"
)

amazon_env() {
    if [[ -d $ELASTICMQ_HOME ]]; then export_line ELASTICMQ_LIBS "$ELASTICMQ_HOME/libs"; fi
    if [[ -d $MOTO_HOME ]]; then export_line AMAZON_PYTHON "$MOTO_HOME/bin/python"; fi
}
