# Valgrind, under which tests run the relay to check the patch of librdkafka: the one on PATH, else Debian's package.
# shellcheck shell=bash

valgrind_servers() { :; }
valgrind_up() { :; }
valgrind_install() { :; }
valgrind_packages() { want_command valgrind command -v valgrind; }
valgrind_env() { if command -v valgrind >/dev/null; then export_line VALGRIND "$(command -v valgrind)"; fi; }
