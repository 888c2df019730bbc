{{/* The relay's configuration, and what the chart derives from it. */}}

{{/* The relay's file. Text is passed unchanged; a map has been through Helm's YAML reader. */}}
{{- define "pgoutbox.config" -}}
{{- include "pgoutbox.config.refuseNull" (list "config" .Values.config) -}}
{{- if kindIs "string" .Values.config -}}
{{- .Values.config -}}
{{- else -}}
{{- toYaml .Values.config -}}
{{- end -}}
{{- end }}

{{/* Takes (a value's name, the value), and fails if it is a map with a null. Helm reads a blank as
     `null` too, so a value that a template has left blank would switch its setting off. In JSON, a
     quote within a string follows a backslash, so the pattern matches only real keys. */}}
{{- define "pgoutbox.config.refuseNull" -}}
{{- $label := index . 0 -}}
{{- with regexFind `[^"]*[^"\\]":null` (toJson (index . 1)) -}}
{{- $name := trimSuffix `":null` . -}}
{{- fail (printf "`%s` in `%s` is blank or null, which Helm cannot tell apart in a map: give it a value or remove it, or write `%s: |` to keep an intended `null`" $name $label (splitList "." $label | last)) -}}
{{- end -}}
{{- end }}

{{/* The name of the value that has the `http` section. */}}
{{- define "pgoutbox.config.valueName" -}}
{{ empty .Values.relays | ternary "config" "fleet" }}
{{- end }}

{{/* `config` or `fleet` as JSON, for the settings that the chart depends on. */}}
{{- define "pgoutbox.config.json" -}}
{{- $config := dict -}}
{{- if .Values.relays -}}
{{- $config = include "pgoutbox.relays.fleetFile" . | fromYaml -}}
{{- else -}}
{{- $config = include "pgoutbox.config" . | fromYaml -}}
{{- with $config.Error }}{{ fail (printf "`config` is not a valid YAML map: %s" .) }}{{ end -}}
{{- if not $config.source }}{{ fail "`config` has no `source`" }}{{ end -}}
{{- end -}}
{{- $http := hasKey $config "http" | ternary $config.http dict -}}
{{- $listen := $http -}}
{{- if kindIs "map" $http }}{{ $listen = dig "listen" nil $http }}{{ end -}}
{{- if not (or (kindIs "invalid" $listen) (regexMatch ":7432$|[$][{]" (toString $listen))) -}}
{{- fail (printf "the probes need the HTTP endpoint on port 7432: remove `http.listen` from `%s`" (include "pgoutbox.config.valueName" .)) -}}
{{- end -}}
{{- toJson $config -}}
{{- end }}

{{/* Takes (root, name, annotations). Any configuration may spell out a password or a secret URL, so
     no other kind of object may have its text. */}}
{{- define "pgoutbox.config.secret" -}}
{{- $root := index . 0 -}}
{{- $label := dict "pgoutbox/config-of" (include "pgoutbox.name" $root) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ index . 1 }}
  labels: {{- merge $label (include "pgoutbox.labels" $root | fromYaml) | toYaml | nindent 4 }}
  annotations: {{- index . 2 | toYaml | nindent 4 }}
type: Opaque
immutable: true
data:
  pgoutbox.yaml: {{ include "pgoutbox.config" $root | b64enc | quote }}
{{- end }}

{{/* Not empty if the HTTP endpoint uses TLS. */}}
{{- define "pgoutbox.tls" -}}
{{- $http := (include "pgoutbox.config.json" . | fromJson).http -}}
{{- if and (kindIs "map" $http) $http.tls }}true
{{- else if .Values.tlsSecret }}{{ fail (printf "`tlsSecret` needs `http: {tls: {cert_file: tls.crt, key_file: tls.key}}` in `%s`" (include "pgoutbox.config.valueName" .)) }}
{{- end -}}
{{- end }}

{{/* Seconds for a stop: the brokers' acknowledgements may take `grace_period`; then the slot and the connections. */}}
{{- define "pgoutbox.grace" -}}
{{- if .Values.relays -}}
{{- $files := include "pgoutbox.relays.files" . | fromJson -}}
{{- $shared := (get $files "_base.yaml" | fromYaml).grace_period -}}
{{- $longest := 0 -}}
{{- range $text := omit $files "_base.yaml" "_fleet.yaml" -}}
{{- $longest = include "pgoutbox.grace.of" (list $ ((fromYaml $text).grace_period | default $shared)) | max $longest -}}
{{- end -}}
{{- $longest -}}
{{- else -}}
{{- include "pgoutbox.grace.of" (list . (include "pgoutbox.config.json" . | fromJson).grace_period) -}}
{{- end -}}
{{- end }}

{{/* The same for one relay; takes (root, its `grace_period`). */}}
{{- define "pgoutbox.grace.of" -}}
{{- $grace := index . 1 | default "25s" | toString -}}
{{- if regexMatch "^[0-9]+ *(ms|s|m|h)$" $grace -}}
{{- $seconds := dict "ms" 0.001 "s" 1.0 "m" 60.0 "h" 3600.0 -}}
{{- mulf (regexFind "^[0-9]+" $grace) (get $seconds (regexFind "[a-z]+$" $grace)) | ceil | int | add 10 -}}
{{- else -}}
{{- $message := "write `grace_period` as a duration such as `25s`, or set `podSpec.terminationGracePeriodSeconds`" -}}
{{- required $message (index . 0).Values.podSpec.terminationGracePeriodSeconds | int -}}
{{- end -}}
{{- end }}
