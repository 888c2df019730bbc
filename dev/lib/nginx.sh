# nginx, from Debian's package. Tests of the HTTP sink start it themselves.
# shellcheck shell=bash

readonly NGINX_PROGRAM=/usr/sbin/nginx

nginx_servers() { :; }
nginx_up() { :; }
nginx_install() { :; }
nginx_packages() { want_command nginx test -x "$NGINX_PROGRAM"; }
nginx_env() { if [[ -x $NGINX_PROGRAM ]]; then export_line NGINX "$NGINX_PROGRAM"; fi; }
