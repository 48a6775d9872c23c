{{- /* Rejects the values that cannot work together. values.schema.json checks their types. */ -}}
{{- $hasFollowers := or .Values.followers.deployment.enabled .Values.followers.daemonSet.enabled -}}

{{- $fullname := include "mangrove.fullname" . -}}
{{- /* Newer clusters can allow a Service's name to begin with a digit. */ -}}
{{- $initial := ternary "[a-z]" "[a-z0-9]" (semverCompare "<1.34.0-0" .Capabilities.KubeVersion.Version) -}}
{{- if not (regexMatch (printf "^%s([-a-z0-9]*[a-z0-9])?$" $initial) $fullname) -}}
  {{- fail (printf "The resources would be called %q, which is not a valid name for a Service: set fullnameOverride to a name of lowercase letters, digits and hyphens that begins with a letter." $fullname) -}}
{{- end -}}
{{- /* Helm detects a collision with an installed release, but not with the volumes that an uninstalled one has left. */ -}}
{{- if and .Release.IsInstall (not .Values.fullnameOverride) (ge (len $fullname) 44) -}}
  {{- $claim := printf "data-%s-0" $fullname -}}
  {{- $owner := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim | dig "metadata" "labels" "app.kubernetes.io/instance" .Release.Name -}}
  {{- if ne $owner .Release.Name -}}
    {{- fail (printf "Names are cut to 45 characters, so this release would use the volume %s of the release %s: set fullnameOverride." $claim $owner) -}}
  {{- end -}}
{{- end -}}

{{- if lt (int .Values.replicaCount) 1 -}}
  {{- fail (printf "replicaCount is %d, but a cluster needs at least one member." (int .Values.replicaCount)) -}}
{{- end -}}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) -}}
  {{- fail "tls.enabled needs a certificate: set tls.existingSecret to a Secret with tls.crt, tls.key and ca.crt." -}}
{{- end -}}
{{- if and (not .Values.tls.enabled) (or .Values.tls.existingSecret .Values.followers.existingTlsSecret) -}}
  {{- fail "tls.existingSecret or followers.existingTlsSecret is set, but tls.enabled is false, so nothing would be encrypted." -}}
{{- end -}}
{{- if and $hasFollowers .Values.auth.enabled (not .Values.followers.existingTokenSecret) -}}
  {{- fail "followers.existingTokenSecret is required with auth.enabled: install without followers, run `mangrove token new followers --relay`, and store the token in a Secret under the key `token`." -}}
{{- end -}}
{{- if and $hasFollowers (eq (toString (default 0 .Values.settings.followers_max)) "0") -}}
  {{- fail "settings.followers_max must be at least 1, or the members accept no followers." -}}
{{- end -}}
{{- if and .Values.metrics.serviceMonitor.enabled .Values.auth.enabled (not .Values.metrics.serviceMonitor.existingTokenSecret) -}}
  {{- fail "metrics.serviceMonitor.existingTokenSecret is required with auth.enabled: install without the ServiceMonitor, run `mangrove token new prometheus`, and store the token in a Secret under the key `token`." -}}
{{- end -}}
{{- if and .Values.exports.enabled (not .Values.exports.existingClaim) -}}
  {{- fail "exports.enabled needs a volume: set exports.existingClaim to a PersistentVolumeClaim." -}}
{{- end -}}
{{- if regexMatch "[:@][^/]*$" .Values.image.repository -}}
  {{- fail "image.repository must not include a tag or digest: move that to image.tag or image.digest." -}}
{{- end -}}
{{- $tag := include "mangrove.scalar" (default "" .Values.image.tag) -}}
{{- if not (regexMatch `^(\w[-.\w]{0,127}(@\w+:[0-9a-f]+)?)?$` $tag) -}}
  {{- fail (printf "image.tag is %q, which is not a valid tag. A digest belongs in image.digest." $tag) -}}
{{- end -}}

{{- $reserved := list "name" "data_dir" "http" "http_names" "gossip" "advertise" "join" "found" "rejoin" "require_data" "insecure"
    "secret" "secret_file" "require_token" "http_cert" "http_key" "http_client_ca" "follow" "relay" "follow_token" "follow_token_file" "follow_ca" -}}
{{- range $path, $settings := dict "settings" .Values.settings "followers.settings" .Values.followers.settings -}}
  {{- range $key, $_ := $settings -}}
    {{- if has $key $reserved -}}
      {{- fail (printf "%s.%s cannot be set, because the chart depends on its own choice for that setting: remove it." $path $key) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $key := list "memory" "staleness_max" "follow_prefix" "open_prefix" -}}
  {{- if get $.Values.settings $key -}}
    {{- fail (printf "settings.%s applies only to followers: move it to followers.settings." $key) -}}
  {{- end -}}
{{- end -}}

{{- if .Values.zoneFromNode -}}
  {{- range $path, $settings := dict "settings" .Values.settings "followers.settings" .Values.followers.settings -}}
    {{- if not (kindIs "invalid" ($settings).zone) -}}
      {{- fail (printf "zoneFromNode conflicts with %s.zone: remove one of them." $path) -}}
    {{- end -}}
  {{- end -}}
  {{- range concat (default list .Values.extraEnv) (default list .Values.followers.extraEnv) -}}
    {{- if eq .name "MANGROVE_ZONE" -}}
      {{- fail "zoneFromNode conflicts with MANGROVE_ZONE in extraEnv: remove one of them." -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- if (.Values.redis).enabled -}}
  {{- $port := default 7712 .Values.redis.port | int -}}
  {{- if has $port (list 7710 7711 (int .Values.service.port)) -}}
    {{- fail (printf "redis.port is %d, which HTTP or gossip already uses." $port) -}}
  {{- end -}}
  {{- range concat (default list .Values.extraEnv) (default list .Values.followers.extraEnv) -}}
    {{- if has .name (list "MANGROVE_REDIS" "MANGROVE_REDIS_DB0_PREFIX") -}}
      {{- fail (printf "redis.enabled conflicts with %s in extraEnv: move that to settings." .name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if hasKey .Values.followers.settings "redis_db0_prefix" -}}
  {{- fail "followers.settings.redis_db0_prefix would give the followers another database 0 than the members: move it to settings." -}}
{{- end -}}

{{- /* Another prefix hides the keys of database 0, so only an explicit setting may change it. */ -}}
{{- if kindIs "invalid" .Values.settings.redis_db0_prefix -}}
  {{- $refusal := "These values would change the prefix of Redis database 0, and hide its keys. To keep them, set settings.redis_db0_prefix=%q." -}}
  {{- $running := dict -}}
  {{- range lookup "apps/v1" "StatefulSet" .Release.Namespace $fullname | dig "spec" "template" "spec" "containers" list -}}
    {{- range .env }}{{ $_ := set $running .name (default "" .value) }}{{ end -}}
  {{- end -}}
  {{- $next := include "mangrove.redisSettings" (list . "member") | fromYaml -}}
  {{- range .Values.extraEnv -}}
    {{- if eq .name "MANGROVE_REDIS_DB0_PREFIX" }}{{ $_ := set $next "redis_db0_prefix" (default "" .value) }}{{ end -}}
  {{- end -}}
  {{- $prefix := get $running "MANGROVE_REDIS_DB0_PREFIX" -}}
  {{- if and (contains ":" (get $running "MANGROVE_REDIS")) (contains ":" (toString $next.redis)) (ne $prefix (get $next "redis_db0_prefix")) -}}
    {{- fail (printf $refusal $prefix) -}}
  {{- end -}}
  {{- if and (.Values.redis).enabled (contains ":" (toString .Values.settings.redis)) -}}
    {{- fail `redis.enabled and settings.redis keep Redis database 0 under different prefixes. Set settings.redis_db0_prefix="" if you have used settings.redis so far, and "redis/0/" otherwise.` -}}
  {{- end -}}
{{- end -}}
