# The shell script linter for `make check`: the one on PATH, or else the distribution's package.
# shellcheck shell=bash

shellcheck_packages() { want_command shellcheck command -v shellcheck; }
shellcheck_install() { :; }
shellcheck_env() { :; }
