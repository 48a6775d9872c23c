{{/*
Generates a secret in the format of `mangrove secret new`: a prefix, and the URL-safe base64 of 32 random bytes and a
4-byte checksum. The checksum is the start of a BLAKE3 hash, for which Helm has no function. The randomness comes from
`randBytes` alone, so the arithmetic below does not affect the strength of the secret.
*/}}
{{- define "mangrove.newSecret" -}}
{{- $random := randBytes 32 | b64dec -}}
{{- $bytes := list -}}
{{- range until 32 }}{{ $bytes = append $bytes (index $random . | int64) }}{{ end -}}
{{- $checksum := include "mangrove.checksum" $bytes | int64 -}}
{{- range until 4 -}}
  {{- $bytes = append $bytes (mod $checksum 256) -}}
  {{- $checksum = div $checksum 256 -}}
{{- end -}}
{{- $alphabet := "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_" -}}
mangrove-secret-
{{- range chunk 3 $bytes -}}
  {{- $group := add (mul (index . 0) 0x10000) (mul (index . 1) 0x100) (index . 2) -}}
  {{- range list 0x40000 0x1000 0x40 1 }}{{ mod (div $group .) 64 | index $alphabet | printf "%c" }}{{ end -}}
{{- end -}}
{{- end }}

{{/*
Takes 32 bytes, and prints the first little-endian word of BLAKE3's derive_key("mangrove 2026 secret checksum v1", bytes).
The input fits into one block, so this is a single call of the compression function.
*/}}
{{- define "mangrove.checksum" -}}
{{- $message := list -}}
{{- range chunk 4 . -}}
  {{- $message = append $message (add (index . 0) (mul (index . 1) 0x100) (mul (index . 2) 0x10000) (mul (index . 3) 0x1000000)) -}}
{{- end -}}
{{- $message = concat $message (list 0 0 0 0 0 0 0 0) -}}
{{- /* The state has the hash of the context string, the IV, the counter, the length and the flags. */ -}}
{{- $state := dict -}}
{{- range $index, $word := list
    0x396d982d 0x70a60723 0x23280ebf 0x256673ba 0xaa1ca48d 0x80a2c6a3 0x10eacd2e 0x762f91a4
    0x6a09e667 0xbb67ae85 0x3c6ef372 0xa54ff53a 0 0 32 0x4b -}}
  {{- $_ := set $state (printf "%x" $index) $word -}}
{{- end -}}
{{- range until 7 -}}
  {{- /* Each string names the four words of a column or a diagonal. */ -}}
  {{- range $step, $names := list "048c" "159d" "26ae" "37bf" "05af" "16bc" "278d" "349e" -}}
    {{- $n := split "" $names -}}
    {{- include "mangrove.mix" (list $state $n._0 $n._1 $n._3 (index $message (mul $step 2)) 16) -}}
    {{- include "mangrove.mix" (list $state $n._2 $n._3 $n._1 0 12) -}}
    {{- include "mangrove.mix" (list $state $n._0 $n._1 $n._3 (index $message (add1 (mul $step 2))) 8) -}}
    {{- include "mangrove.mix" (list $state $n._2 $n._3 $n._1 0 7) -}}
  {{- end -}}
  {{- $permuted := list -}}
  {{- range list 2 6 3 10 7 0 4 13 1 11 12 5 9 14 15 8 }}{{ $permuted = append $permuted (index $message .) }}{{ end -}}
  {{- $message = $permuted -}}
{{- end -}}
{{- include "mangrove.xorRotate" (list (get $state "0") (get $state "8") 0) -}}
{{- end }}

{{/* Takes (list STATE A B C WORD BITS). Adds B and WORD to A, and then sets C to (C xor A) rotated right by BITS. */}}
{{- define "mangrove.mix" -}}
{{- $state := first . -}}
{{- $sum := mod (add (get $state (index . 1)) (get $state (index . 2)) (index . 4)) 0x100000000 -}}
{{- $_ := set $state (index . 1) $sum -}}
{{- $_ := set $state (index . 3) (include "mangrove.xorRotate" (list (get $state (index . 3)) $sum (last .)) | int64) -}}
{{- end }}

{{/* Takes (list A B BITS), and prints (A xor B) rotated right by BITS. Templates have no bitwise operators. */}}
{{- define "mangrove.xorRotate" -}}
{{- $xor := 0 -}}
{{- $bit := 1 -}}
{{- $divisor := 1 -}}
{{- range until 32 -}}
  {{- $xor = add $xor (mul $bit (mod (add (div (index $ 0) $bit) (div (index $ 1) $bit)) 2)) -}}
  {{- if eq . (last $) }}{{ $divisor = $bit }}{{ end -}}
  {{- $bit = mul $bit 2 -}}
{{- end -}}
{{- add (div $xor $divisor) (mul (mod $xor $divisor) (div 0x100000000 $divisor)) -}}
{{- end }}
