#!/usr/bin/env bash
# make cluster-demo: builds the image, runs the cluster in compose.yaml, and prints its report.
# DATA=own runs hospitals/compose.yaml instead, in which each device has its own data.
# Only the report and the image are kept. Exits with 1 if the run does not finish within LIMIT
# seconds, a container fails, or an in-process run gives a different model. Environment variables
# override the settings in .env.
set -euo pipefail
if [[ -n ${OUT:-} ]]; then
  mkdir -p "$OUT"
  OUT=$(cd "$OUT" && pwd)
fi
cd "$(dirname "$0")"
export OUT=${OUT:-$PWD/out}

fail() {
  echo "cluster-demo: $*" >&2
  exit 1
}

[[ -z ${PAGE_PORT+set} ]] || fail "the variable PAGE_PORT was renamed; set DASHBOARD_PORT instead"

case ${DATA-} in
  "") ;;
  own) cd hospitals ;;
  *) fail "DATA must be 'own' or unset, but is '$DATA'" ;;
esac

command -v docker >/dev/null || fail "docker is not installed: https://docs.docker.com/engine/install"
answer=$(docker info --format '{{.ServerVersion}}' 2>&1) \
  || fail "cannot connect to Docker; start the daemon, or check your permissions (${answer##*$'\n'})"
if docker compose version >/dev/null 2>&1; then
  compose=(docker compose)
elif command -v docker-compose >/dev/null; then
  compose=(docker-compose)
else
  fail "neither docker compose nor docker-compose (1.29 or newer) is installed"
fi
echo "cluster-demo: Docker engine $answer, $("${compose[@]}" version --short)"

export COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-comlad-demo}
number=1
while [[ -e $OUT/earlier-$number ]]; do number=$((number + 1)); done
for file in "$OUT"/{report.txt,report.json,dashboard.html,run,comparison}; do
  if [[ -e $file ]]; then
    mkdir -p "$OUT/earlier-$number"
    mv "$file" "$OUT/earlier-$number"
  fi
done
[[ ! -e $OUT/earlier-$number ]] || echo "cluster-demo: moved the previous results to $OUT/earlier-$number"

down() {
  "${compose[@]}" down --volumes --remove-orphans >/dev/null 2>&1 \
    || echo "cluster-demo: ${compose[*]} down failed; see docker ps -a" >&2
}

"${compose[@]}" build keys || fail "the image build failed; if Docker Hub is unreachable, set PYTHON_IMAGE to a local image with Python 3.11 or newer and pip"
down
trap down EXIT
if [[ -z ${DASHBOARD_PORT-} ]] && (: </dev/tcp/127.0.0.1/8080) 2>/dev/null; then
  export DASHBOARD_PORT=0  # 8080 is in use
fi
[[ ${DASHBOARD_PORT-} = 0 ]] || echo "cluster-demo: the dashboard is at http://localhost:${DASHBOARD_PORT:-8080}"
timeout --foreground "${LIMIT:-600}" "${compose[@]}" up --no-build --no-color \
  || fail "the run did not finish within ${LIMIT:-600} seconds"

failed=0
for container in $("${compose[@]}" ps -a -q); do
  read -r name status < <(docker inspect --format '{{.Name}} {{.State.ExitCode}}' "$container")
  if [[ $status != 0 ]]; then
    echo "cluster-demo: ${name#/} exited with status $status" >&2
    failed=1
  fi
done
[[ $failed = 0 ]] || fail "a container failed"
for file in dashboard.html report.txt report.json run/{summary.json,dashboard.html}; do
  [[ -s $OUT/$file ]] || fail "$OUT/$file is missing"
done
echo
cat "$OUT/report.txt"
echo
if [[ ${DATA-} = own ]]; then
  echo "Accuracy on the server's held-out samples, for each honest hospital alone and for joint training:"
  cat "$OUT/comparison/table.md"
  echo
elif [[ -e $OUT/comparison/table.md ]]; then
  echo "The same experiment with other defenses, each run in one process (one seed):"
  cat "$OUT/comparison/table.md"
  echo
fi
echo "cluster-demo: an in-process run gives the same model; the dashboard is in $OUT/dashboard.html"
