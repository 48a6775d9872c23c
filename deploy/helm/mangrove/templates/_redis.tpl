{{/*
The Redis port. Each template takes (list ROOT ROLE), where ROLE is "member" or "follower".

The defaults of `redis` are repeated here, because `helm upgrade --reuse-values` keeps those of the installed chart.
*/}}

{{/* The Redis settings of a role, as YAML. `settings` overrides the chart's choices, and `followers.settings` overrides both. */}}
{{- define "mangrove.redisSettings" -}}
{{- $values := (first .).Values -}}
{{- $layers := list $values.settings -}}
{{- if eq (last .) "follower" -}}
  {{- $layers = list (omit $values.settings "redis") $values.followers.settings -}}
{{- end -}}
{{- $settings := dict -}}
{{- if ($values.redis).enabled -}}
  {{- $address := printf "%s:%d" (ternary "[::]" "0.0.0.0" $values.ipv6) (default 7712 $values.redis.port | int) -}}
  {{- $settings = dict "redis" $address "redis_db0_prefix" "redis/0/" -}}
{{- end -}}
{{- range $layers -}}
  {{- range $key, $value := . -}}
    {{- if and (hasPrefix "redis" $key) (not (kindIs "invalid" $value)) }}{{ $_ := set $settings $key $value }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- if $settings.redis }}{{ toYaml $settings }}{{ end -}}
{{- end }}

{{/* The port on which other pods reach the role. Empty if it is off, is chosen at random or listens on loopback. */}}
{{- define "mangrove.redisPort" -}}
{{- $address := get (include "mangrove.redisSettings" . | fromYaml) "redis" | toString -}}
{{- if not (regexMatch `^(localhost:|127\.|\[::1\])` $address) -}}
  {{- regexFind ":[1-9][0-9]*$" $address | trimPrefix ":" -}}
{{- end -}}
{{- end }}
