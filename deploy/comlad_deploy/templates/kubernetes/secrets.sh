#!/bin/sh
# Prints the pods' Secrets, given the directory that `comlad keys` created:
#
#     sh secrets.sh KEYS | kubectl apply --server-side -f -
#
# Without --server-side, kubectl copies each Secret into an annotation, which fits fewer than 200
# keys. The CA's private key, ca.key, is never included.
set -eu
keys=$1

secret() {
  name=$1
  shift
  echo ---
  kubectl create secret generic "$name" --namespace {{ namespace | tojson }} --dry-run=client --output yaml "$@"
}

devices() { # NAME ID...
  name=$1
  shift
  ids=$*
  set -- "--from-file=ca.pem=$keys/ca.pem"
  for device in $ids; do
    for file in cert.pem key.pem; do
      set -- "$@" "--from-file=device-$device.$file=$keys/device-$device/$file"
    done
  done
  secret "$name" "$@"
}

secret comlad-server "--from-file=$keys/server"
secret comlad-watcher "--from-file=$keys/watcher"
{% for name, job in jobs.items() %}
devices comlad-{{ name }} {{ job.ids | join(" ") }}
{% endfor %}
