#!/usr/bin/env bash
# make cluster-demo: builds the image, checks the settings, runs a cluster, and prints its report.
# .env lists the variables.
# On a terminal, the dashboard then stays up until Ctrl-C.
#
# The host needs no Python, so the decisions are made in the image, by cli/comlad_cli/compose.
# Only the results and the image are kept. The exit status is 2 if the image refuses the settings. It is
# 1 for any other failure: of Docker, the run, the attack or the replay, or after LIMIT seconds.
set -euo pipefail

main() {
  warn_about_unknown_variables
  read_settings
  find_compose
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  # Ignore further signals, which would interrupt the cleanup. make forwards SIGTERM a second time.
  trap 'trap "" INT TERM HUP; exit 130' INT TERM HUP

  build_image
  inspect_attacker_image
  generate_compose_file
  check_attacker_image

  mkdir -p "$OUT"
  move_previous_results
  remove_cluster
  trap 'remove_cluster; rm -rf "$scratch"' EXIT
  start_cluster
  follow_run

  run_status=0
  [[ $(docker wait "$report") = 0 ]] || run_status=1
  copy_device_files
  [[ ! -e $OUT/dashboard.html ]] || say "the results are in $OUT; open dashboard.html or report.txt"
  [[ -z $KEEP_DASHBOARD ]] || keep_dashboard
  exit "$run_status"
}

say() {
  echo "cluster-demo: $*"
}

fail() {
  say "$@" >&2
  exit 1
}

# make accepts any NAME=VALUE, so a typo would silently leave the experiment unchanged. This is not an
# error, because MAKEFLAGS also contains the variables of an enclosing make.
warn_about_unknown_variables() {
  local words word name
  # shellcheck disable=SC2162 # make escapes the spaces in a value with backslashes
  read -a words <<<"${MAKEFLAGS-}"
  for word in ${words[@]+"${words[@]}"}; do
    [[ $word =~ ^([A-Za-z_][A-Za-z0-9_]*):?= ]] || continue
    name=${BASH_REMATCH[1]}
    # `run_check` refuses DATA.
    [[ $name = LIMIT || $name = DATA ]] \
      || grep -qE "^#?$name=|\\$\\{${name}[:}-]|- $name\$" "$(dirname "$0")"/{.env,compose.yaml} \
      || say "ignoring the unknown variable $name; deploy/compose/.env lists the variables" >&2
  done
}

# Paths in the environment start from the current directory, and those in .env from that file.
read_settings() {
  [[ -z ${OUT-} || $OUT = /* ]] || OUT=$PWD/$OUT
  [[ -z ${EXPERIMENT-} || $EXPERIMENT = /* || -n ${EXPERIMENT_ROOT-} ]] || EXPERIMENT=$PWD/$EXPERIMENT
  [[ -z ${EXPERIMENT_ROOT-} || $EXPERIMENT_ROOT = /* ]] || EXPERIMENT_ROOT=$PWD/$EXPERIMENT_ROOT
  export COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-comlad-demo}
  project=label=com.docker.compose.project=$COMPOSE_PROJECT_NAME
  has_port=${DASHBOARD_PORT:+yes}
  export KEEP_DASHBOARD=
  if [[ -t 0 && -t 1 ]]; then
    KEEP_DASHBOARD=yes
  fi

  cd "$(dirname "$0")"
  local line name value
  while IFS= read -r line || [[ -n $line ]]; do
    [[ $line =~ ^([A-Z_]+)=(.*)$ ]] || continue
    name=${BASH_REMATCH[1]}
    value=${BASH_REMATCH[2]}
    [[ ! $value =~ ^[\"\'](.*)[\"\']$ ]] || value=${BASH_REMATCH[1]}
    [[ -n ${!name+set} ]] || export "$name=$value"
  done <.env

  LIMIT=${LIMIT:-600}
  [[ $LIMIT =~ ^[1-9][0-9]*$ ]] || fail "LIMIT must be a number of seconds, such as 600, but is $LIMIT"
  OUT=${OUT:-out}
  [[ $OUT = /* ]] || OUT=$(cd "$(dirname "$OUT")" && pwd)/$(basename "$OUT")
  local file=${EXPERIMENT:-experiment.toml}
  [[ $file = /* ]] || file=${EXPERIMENT_ROOT:-$PWD}/$file
  [[ -f $file ]] || fail "EXPERIMENT must name a file, but $file does not exist"
  file=$(cd "$(dirname "$file")" && pwd -P)/${file##*/}
  EXPERIMENT_ROOT=$(cd "${EXPERIMENT_ROOT:-${file%/*}/}" && pwd -P)
  [[ $file = "$EXPERIMENT_ROOT"/* ]] || fail "$file is not in $EXPERIMENT_ROOT; unset EXPERIMENT_ROOT"
  export OUT EXPERIMENT_ROOT EXPERIMENT=${file#"$EXPERIMENT_ROOT"/}
}

find_compose() {
  command -v docker >/dev/null || fail "docker is not installed: https://docs.docker.com/engine/install"
  local answer
  answer=$(docker info --format '{{.ServerVersion}}' 2>&1) \
    || fail "cannot connect to Docker; start the daemon, or check your permissions (${answer##*$'\n'})"
  if docker compose version >/dev/null 2>&1; then
    compose_command=(docker compose)
  elif command -v docker-compose >/dev/null; then
    compose_command=(docker-compose)
  else
    fail "neither docker compose nor docker-compose (1.29 or newer) is installed"
  fi
}

# Usage: compose FILE ARGUMENT... The output is shown only after a failure.
compose() {
  "${compose_command[@]}" --project-directory . --file "$@" >"$scratch/log" 2>&1 \
    || { tail -n 30 "$scratch/log" >&2; return 1; }
}

build_image() {
  say "building the image $COMLAD_IMAGE, which takes a few minutes the first time"
  if ! "${compose_command[@]}" --file compose.yaml build setup 2>&1 </dev/null \
    | tee "$scratch/log" | show_build_progress; then
    tail -n 30 "$scratch/log" >&2
    fail "the image build failed; if Docker Hub is unreachable, set PYTHON_IMAGE to a local image with Python 3.14 or newer and pip"
  fi
}

# Reduce the build's log to its steps and its large downloads. A cached step prints nothing.
show_build_progress() {
  local line
  local buildkit_prefix='^#[0-9]+ [0-9.]+ (.*)'
  local package='^ *Downloading (.*/)?([^-/]+)-.* (\([0-9.]+ [MG]B\))'
  local layer=': Pull complete|^#[0-9]+ extracting sha256:.* done'
  while IFS= read -r line; do
    [[ ! $line =~ $buildkit_prefix ]] || line=${BASH_REMATCH[1]}
    if [[ $line = "==> "* ]]; then
      echo "  ${line#==> }"
    elif [[ $line =~ $package ]]; then
      echo "    downloading ${BASH_REMATCH[2]} ${BASH_REMATCH[3]}"
    elif [[ $line =~ $layer ]]; then
      echo "  downloaded a layer of the base image"
    fi
  done
}

inspect_attacker_image() {
  [[ -n ${ATTACKER_IMAGE-} ]] || return 0
  ATTACKER_CONFIG=$(docker image inspect --format '{{json .Config}}' "$ATTACKER_IMAGE" 2>/dev/null) \
    || fail "there is no image $ATTACKER_IMAGE; build it, or run docker pull $ATTACKER_IMAGE"
  export ATTACKER_CONFIG
}

# Usage: run_check OPTION... IMAGE COMMAND. Runs a command of `cluster` with the user's settings.
run_check() {
  docker run --rm --init --network none --entrypoint cluster \
    --volume "$EXPERIMENT_ROOT:/experiment:ro" \
    --env={EXPERIMENT,EXPERIMENT_ROOT,DEVICES,BYZANTINE,ROUNDS,DATA,TABLE} \
    --env={ATTACK,ATTACK_PARAMETERS,ATTACKER_IMAGE,ATTACKER_CONFIG} "$@"
}

# An image that is built on comlad's can look for its program. It gets only an attacker's permissions.
check_attacker_image() {
  [[ -n ${ATTACKER_IMAGE-} && $ATTACKER_CONFIG = *'"org.opencontainers.image.title":"comlad"'* ]] || return 0
  run_check --user 10001:10001 --read-only --cap-drop ALL --security-opt no-new-privileges \
    "$ATTACKER_IMAGE" check-attack || exit 2
}

# Check the settings in the image, which prints a Compose file for them.
generate_compose_file() {
  local status=0
  run_check --user 0:0 "$COMLAD_IMAGE" plan >"$scratch/compose.yaml" || status=$?

  if [[ $status = 3 ]]; then # the experiment has a path that starts with ../
    local parent=${EXPERIMENT_ROOT%/*}
    [[ -n $parent ]] || fail "a path in the experiment leads to /, which containers do not mount"
    EXPERIMENT=${EXPERIMENT_ROOT##*/}/$EXPERIMENT
    EXPERIMENT_ROOT=$parent
    say "the experiment refers to a parent directory, so the containers mount $parent"
    generate_compose_file
  elif [[ $status != 0 ]]; then
    exit "$status"
  fi
}

move_previous_results() {
  local number=1 file
  while [[ -e $OUT/earlier-$number ]]; do number=$((number + 1)); done
  for file in "$OUT"/{report.txt,report.json,dashboard.html,run,comparison}; do
    if [[ -e $file ]]; then
      mkdir -p "$OUT/earlier-$number"
      mv "$file" "$OUT/earlier-$number"
    fi
  done
  [[ ! -e $OUT/earlier-$number ]] || say "moved the previous results to $OUT/earlier-$number"
}

# Labels also find the objects of an interrupted demo that had a different Compose file.
# shellcheck disable=SC2046
remove_cluster() {
  docker rm --force $(docker ps --all --quiet --filter "$project") >/dev/null 2>&1 || true
  docker volume rm $(docker volume ls --quiet --filter "$project") >/dev/null 2>&1 || true
  docker network rm $(docker network ls --quiet --filter "$project") >/dev/null 2>&1 || true
  [[ -z $(docker volume ls --quiet --filter "$project") ]] \
    || fail "cannot remove the volumes of $COMPOSE_PROJECT_NAME; see docker volume ls"
}

start_cluster() {
  if [[ -z $has_port ]] && (: <"/dev/tcp/127.0.0.1/${DASHBOARD_PORT:-8080}") 2>/dev/null; then
    export DASHBOARD_PORT=0 # the default port is in use
  fi
  say "starting the containers"
  if ! compose "$scratch/compose.yaml" up --detach --no-build; then
    docker logs "$(container setup)" >&2 || true
    fail "the cluster did not start"
  fi
  server=$(container server)
  report=$(container report)
  show_dashboard
}

container() {
  docker ps --all --quiet --filter "$project" --filter "label=com.docker.compose.service=$1"
}

# The report has created a folder for the run.directory of each honest script. Fill these folders once
# the scripts have saved their files, and add what they have written to their working directories.
copy_device_files() {
  local folder device
  for folder in "$OUT"/run/files/*/device-*; do
    [[ -d $folder ]] || continue
    device=$(container "${folder##*/}")
    if ! wait_for_exit "$device"; then
      say "${folder##*/} is still running, so its files may be incomplete; increase LIMIT" >&2
      run_status=1
    elif has_failed_after_run "$device"; then
      docker logs --tail 10 "$device" >&2
      say "the script of ${folder##*/} has failed after the run, so its files may be incomplete" >&2
      run_status=1
    fi

    docker stop --time 0 "$device" >/dev/null
    docker run --rm --network none --volumes-from "$device" "$COMLAD_IMAGE" cluster keep-output
    copy_folder "$device:/state/comlad/${folder#"$OUT"/run/}" "$folder"
    copy_folder "$device:/state/work" "$folder-workdir"
    [[ ! -d $folder-workdir ]] || say "the files that ${folder##*/} wrote elsewhere are in $folder-workdir"
  done
}

# Wait until a container has exited or restarted; fail at the deadline.
wait_for_exit() {
  local format='{{.State.Status}} {{.RestartCount}}' state
  state=$(docker inspect --format "$format" "$1")
  while [[ $state = running* && $(docker inspect --format "$format" "$1") = "$state" ]]; do
    ! has_failed_after_run "$1" || return 0 # Docker has already restarted it
    ((SECONDS < deadline)) || return 1
    sleep 1
  done
}

# An exit status cannot tell this failure from that of a device which has missed the end of the run.
has_failed_after_run() {
  [[ $(docker logs "$1" 2>&1) =~ the\ script\ [^$'\n']*\ after\ the\ run ]]
}

# Usage: copy_folder CONTAINER:PATH TARGET. A folder does not exist if the script has not used it.
copy_folder() {
  if ! docker cp "$1/." "$2" >"$scratch/log" 2>&1 && ! grep -qiE "could not find|no such" "$scratch/log"; then
    trap 'rm -rf "$scratch"' EXIT
    fail "cannot copy $1, so the containers are kept ($(tail -n 1 "$scratch/log"))"
  fi
}

show_dashboard() {
  local address
  if address=$(docker port "$server" 8080 2>/dev/null); then
    say "the dashboard is at http://localhost:${address##*:}"
  fi
}

# The run is over, so a signal no longer changes the exit status.
keep_dashboard() {
  local address
  address=$(docker port "$server" 8080 2>/dev/null) || return 0
  trap 'trap "" INT TERM HUP; exit "$run_status"' INT TERM HUP
  say "the dashboard stays at http://localhost:${address##*:} until you press Ctrl-C"
  while true; do
    sleep 1 || true
  done
}

# Show the progress and the report, and react to containers that exit, until the report has ended.
follow_run() {
  local containers states
  deadline=$((SECONDS + LIMIT))
  local format='{{index .Config.Labels "com.docker.compose.service"}} {{.State.Status}}'
  format+=' {{if .State.OOMKilled}}out-of-memory{{else}}{{.State.ExitCode}}{{end}} {{.State.FinishedAt}}'
  containers=$(docker ps --all --quiet --filter "$project")
  restarts=0
  touch "$scratch/exits"

  while true; do
    # shellcheck disable=SC2086
    states=$(docker inspect --format "$format" $containers 2>/dev/null) \
      || fail "a container of the cluster was removed"
    show_new_lines "$server"
    show_new_lines "$report"

    local service state status time
    while read -r service state status time; do
      if [[ $state = exited ]] && ! is_expected_exit "$service" "$status" \
        && ! grep -qF "$service $time" "$scratch/exits"; then
        echo "$service $time" >>"$scratch/exits"
        handle_exit "$service" "$status" </dev/null
      fi
    done <<<"$states"

    [[ $states != *"report exited "[012]" "* ]] || return 0
    ((SECONDS < deadline)) || fail "the run did not finish within $LIMIT seconds; increase LIMIT"
    sleep 1
  done
}

# Usage: is_expected_exit SERVICE STATUS. A device must not exit before the training has finished.
is_expected_exit() {
  [[ $2 = 0 ]] && { [[ $1 != device-* ]] || grep -q "^training has finished" "$scratch/$server.log"; }
}

show_new_lines() {
  local log=$scratch/$1.log shown=0
  [[ ! -e $log ]] || shown=$(wc -l <"$log")
  docker logs "$1" >"$log" 2>&1 || true
  tail -n "+$((shown + 1))" "$log"
}

handle_exit() {
  local service=$1 status=$2
  case $service in
    server) # Docker does not restart a container after docker kill or docker stop.
      [[ $status != out-of-memory ]] || fail "the server ran out of memory; give Docker more, and raise SERVER_MEMORY if it is set"
      ((++restarts <= 5)) || fail "the server has stopped again, after five restarts"
      say "the server has stopped (status $status); restarting it from its last checkpoint"
      docker start "$server" >/dev/null
      show_dashboard
      ;;
    device-*)
      local verdict
      if verdict=$(docker run --rm --network none --volumes-from "$server:ro" "$COMLAD_IMAGE" \
        cluster explain-exit "${service#device-}" "$status" 2>&1); then
        [[ -z $verdict ]] || say "$verdict"
        [[ $verdict != *"was stopped"* ]] || say "to bring it back, run docker start $(container "$service")"
      else
        docker logs --tail 10 "$(container "$service")" >&2
        fail "${verdict#cluster: }"
      fi
      ;;
    report)
      [[ $status != [12] ]] || return 0 # it has printed its reason
      [[ $status != out-of-memory ]] || fail "the report ran out of memory; give Docker more, and raise SERVER_MEMORY if it is set"
      ((++restarts <= 5)) || fail "the report's container has stopped (status $status)"
      say "the report's container has stopped (status $status); restarting it"
      docker start "$report" >/dev/null
      ;;
  esac
}

main
