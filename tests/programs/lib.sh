# Sourced by each run.sh, which `cargo xtask programs` starts on the node `server`, in an empty $HOME, with:
#   KUBECONFIG    the administrator's, as Pintle wrote it
#   SOURCE        the directory of run.sh
#   PREFIX        the program's conda environment, first on the PATH; pods mount it at the same path
#   IMAGE         glibc, bash and busybox, on both nodes
#   AGENT_CGROUP  the cgroup of all processes of the node `agent`
set -euo pipefail
export LANG=C.UTF-8 TMPDIR=$HOME

diagnose() {
  echo "FAILED: $1"
  set +e
  kubectl get pods,events --all-namespaces -o wide
  for pod in $(kubectl get pods -o name); do timeout 10 kubectl logs --prefix --all-containers --tail=100 "$pod"; done
}
trap '[ $? = 0 ] || diagnose "$current_step"' EXIT

current_step=setup
step() { current_step=$1; echo "== $SECONDS s: $1"; }

# render FILE: prints one of the program's files with the variables above filled in.
render() { envsubst '$SOURCE $PREFIX $IMAGE' <"$SOURCE/$1"; }

# prints TEXT COMMAND...: the command succeeds and prints exactly this.
prints() {
  local actual
  actual=$("${@:2}") || return
  [ "$actual" = "$1" ] || { echo "${*:2}: expected '$1', got '$actual'"; return 1; }
}

# fails_with PATTERN COMMAND...: the command fails for this reason.
fails_with() {
  local output
  if output=$("${@:2}" 2>&1); then echo "${*:2}: expected a failure"; return 1; fi
  [[ $output =~ $1 ]] || { echo "${*:2}: expected '$1', got '$output'"; return 1; }
}

# result TEXT: the task prints this at the end.
result() { echo "result: $*"; }

# eventually COMMAND...: the command succeeds within $eventually_seconds.
eventually_seconds=180
eventually() {
  local deadline=$((SECONDS + eventually_seconds)) output
  until output=$("$@" 2>&1); do
    ((SECONDS < deadline)) || { echo "timed out: $*: $output"; return 1; }
    sleep 1
  done
}
